"""Which nodes of a run have died on this host. Each holds a locked file; the kernel drops the lock with the process."""

from __future__ import annotations

import fcntl
import math
import os
import socket
import stat
import tempfile
import time
from contextlib import suppress
from hashlib import sha256
from pathlib import Path

from rdzv_engine.runtime.forks import keep_from_children, may_be_inherited

KEEP_SECONDS = 86400.0
"""Files that no launcher has come for are deleted after this time."""
SWEEP_SECONDS = 3600.0
"""How often one launcher of this host looks for them."""

CROWD = 16
"""If a run has more launchers than this on one host, they share their checks."""
SHARED_SECONDS = 1.0
"""How long such a check holds for the others. A launcher that replaces a dead one needs longer to start."""


class LockFiles:
    """The files of the nodes of one run on this host. Each run has a folder of its own.

    Args:
        run: Names the run and its store.
        node_id: This node.
        folder: Where the runs are; by default a folder of this user under ``XDG_RUNTIME_DIR`` or the temporary folder.
    """

    def __init__(self, run: str, node_id: str, folder: Path | None = None) -> None:
        self._folder = folder or _temporary_folder() / f"rdzv-{os.getuid()}"
        # Hosts may share the folder, and not its locks.
        name = sha256(f"{_boot_id()} {run}".encode("utf-8", "replace")).hexdigest()[:16]
        self._path = self._folder / name / f"node-{node_id}"
        self._checked = self._folder / f"checked-{name}"
        self._held: int | None = None

    def find_dead(self) -> frozenset[str]:
        """Lock the file of this node; return the ids of the nodes on this host that had one and have died.

        Each id is returned once. If no file can be locked, the answer is empty: such nodes count as dead after a TTL.
        """
        try:
            self._folder.mkdir(mode=0o700, exist_ok=True)
            found = self._folder.lstat()
            if not stat.S_ISDIR(found.st_mode) or found.st_uid != os.getuid() or found.st_mode & 0o022:
                return frozenset()  # others could write there
            self._hold()
            if _age(self._checked) < SHARED_SECONDS:
                return frozenset()
            files = [path for path in self._path.parent.glob("node-*") if path != self._path]
            if len(files) >= CROWD:
                self._checked.touch()
        except OSError:
            return frozenset()
        dead = frozenset(path.name.removeprefix("node-") for path in files if self._delete_if_dead(path))
        with suppress(OSError):
            self._sweep()
        return dead

    def _hold(self) -> None:
        if self._held is not None:
            return
        new = self._folder / f".{self._path.parent.name}-{self._path.name}"  # nobody may see it before it is locked
        self._held = os.open(new, os.O_CREAT | os.O_EXCL | os.O_RDWR, 0o600)
        fcntl.flock(self._held, fcntl.LOCK_EX | fcntl.LOCK_NB)
        keep_from_children(self._held)
        while new.exists():
            self._path.parent.mkdir(mode=0o700, exist_ok=True)
            with suppress(FileNotFoundError):  # the last node has just left, and removed the folder
                new.rename(self._path)

    def _sweep(self) -> None:
        swept = self._folder / "swept"
        if _age(swept) < SWEEP_SECONDS:
            return
        swept.touch()
        for folder, _, names in os.walk(self._folder):
            for name in names:
                if _age(path := Path(folder, name)) > KEEP_SECONDS:
                    self._delete_if_dead(path)
            with suppress(OSError):  # it is not empty
                os.rmdir(folder)

    def _delete_if_dead(self, path: Path) -> bool:
        """Delete the file if no process has its lock. Return whether this call did."""
        try:
            file = os.open(path, os.O_RDWR | os.O_NOFOLLOW)
        except OSError:
            return False  # it has left, or another launcher was faster
        try:
            fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
            path.unlink()
        except OSError:
            return False
        finally:
            os.close(file)
        return True

    def close(self, *, left: bool = True) -> None:
        """Unlock the file. If this node has not ``left`` the run, the file stays, for the next launcher to find."""
        held, self._held = self._held, None
        with suppress(OSError):
            if held is not None:
                may_be_inherited(held)
                if left:
                    self._path.unlink()
                os.close(held)
                self._path.parent.rmdir()  # fails unless this node was the last


def _age(path: Path) -> float:
    try:
        return abs(time.time() - path.stat().st_mtime)
    except FileNotFoundError:
        return math.inf


def _temporary_folder() -> Path:
    runtime = os.environ.get("XDG_RUNTIME_DIR", "")  # a scheduler may pass on one of another host
    try:
        return Path(runtime if runtime and os.access(runtime, os.W_OK) else tempfile.gettempdir())
    except OSError:  # a container with a read-only root often has this one; if not, there are no lock files
        return Path("/dev/shm")  # noqa: S108 - find_dead() checks who owns our folder in it


def _boot_id() -> str:
    """Names this host until it is started again."""
    try:
        return Path("/proc/sys/kernel/random/boot_id").read_text()
    except OSError:
        return socket.gethostname()
