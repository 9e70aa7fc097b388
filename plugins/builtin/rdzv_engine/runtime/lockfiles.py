"""Finds the nodes of a run that have died on this host, so that the next launcher need not wait a TTL for them.

Each node holds a locked file, and the kernel drops the lock with the process. So a file without a lock shows a death.
"""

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
"""From this many other launchers of a run on one host, a check by one launcher spares the others theirs."""
SKIP_CHECK_SECONDS = 1.0
"""For how long the others skip their check. A launcher that replaces a dead one needs longer than this to start."""


class LockFiles:
    """The files of the nodes of one run on this host. Each run has a folder of its own.

    Args:
        run: Names the run and its store.
        node_id: This node.
        folder: Where the runs are; by default a folder of this user under ``XDG_RUNTIME_DIR`` or the temporary folder.
    """

    def __init__(self, run: str, node_id: str, folder: Path | None = None) -> None:
        self._folder = folder or _temporary_folder() / f"rdzv-{os.getuid()}"

        # The name has the boot id, because hosts may share the folder but not its locks.
        name = sha256(f"{_boot_id()} {run}".encode("utf-8", "replace")).hexdigest()[:16]
        self._path = self._folder / name / f"node-{node_id}"
        self._last_check = self._folder / f"checked-{name}"  # an empty file: only its time counts
        self._descriptor: int | None = None

    def find_dead(self) -> frozenset[str]:
        """Lock the file of this node; return the ids of the nodes on this host that had one and have died.

        The files of the dead nodes are deleted, so each death is reported once. If lock files do not work here, the
        answer is empty. Dead nodes are then noticed later, when their keep-alives are missed.
        """
        try:
            self._folder.mkdir(mode=0o700, exist_ok=True)
            if not _is_private_folder(self._folder):
                return frozenset()  # another user could make a living node look dead
            self._lock_own_file()

            # Another launcher has just checked. Otherwise N launchers that start together would make N * N checks.
            if _age(self._last_check) < SKIP_CHECK_SECONDS:
                return frozenset()
            files = self._files_to_check()
        except OSError:
            return frozenset()

        dead_files = [path for path in files if self._delete_if_dead(path)]
        with suppress(OSError):  # a failed clean-up must not lose the answer
            self._delete_old_files()
        return frozenset(path.name.removeprefix("node-") for path in dead_files)

    def _files_to_check(self) -> list[Path]:
        """Return the files of the other nodes. On a crowded host, note for the others that they are being checked."""
        files = [path for path in self._path.parent.glob("node-*") if path != self._path]
        if len(files) >= CROWD:
            self._last_check.touch()
        return files

    def _lock_own_file(self) -> None:
        if self._descriptor is not None:
            return  # an earlier call has locked it

        # Create and lock the file under a hidden name, and then move it into place. A launcher that saw the file before
        # it is locked would take this node for dead.
        hidden = self._folder / f".{self._path.parent.name}-{self._path.name}"
        self._descriptor = os.open(hidden, os.O_CREAT | os.O_EXCL | os.O_RDWR, 0o600)
        fcntl.flock(self._descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
        keep_from_children(self._descriptor)  # a forked child would hold the lock after this process has died

        # A node that leaves removes the run's folder if it is empty. That may happen between mkdir() and rename().
        while hidden.exists():
            self._path.parent.mkdir(mode=0o700, exist_ok=True)
            with suppress(FileNotFoundError):
                hidden.rename(self._path)

    def _delete_old_files(self) -> None:
        """Clean up after all runs of this user, unless a launcher has done that recently."""
        last_sweep = self._folder / "swept"
        if _age(last_sweep) < SWEEP_SECONDS:
            return
        last_sweep.touch()

        for folder, _, names in os.walk(self._folder):
            for name in names:
                path = Path(folder, name)
                if _age(path) > KEEP_SECONDS:
                    self._delete_if_dead(path)
            with suppress(OSError):  # a folder that still has files stays
                os.rmdir(folder)

    def _delete_if_dead(self, path: Path) -> bool:
        """Delete the file if no process has its lock. Return whether this call did."""
        try:
            file = os.open(path, os.O_RDWR | os.O_NOFOLLOW)
        except OSError:
            return False  # the file is gone: its node has left, or another launcher has deleted it

        try:
            fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
            path.unlink()
        except OSError:
            return False  # the lock is held, so the node lives; or another launcher has deleted the file
        finally:
            os.close(file)
        return True

    def close(self, *, left: bool = True) -> None:
        """Unlock the file. If this node has not ``left`` the run, the file stays, for the next launcher to find."""
        descriptor, self._descriptor = self._descriptor, None
        if descriptor is None:
            return  # the file was never locked, or is closed already

        may_be_inherited(descriptor)  # undoes keep_from_children(), because another file may get this number
        with suppress(OSError):
            if left:
                self._path.unlink()
            os.close(descriptor)
            self._path.parent.rmdir()  # fails unless this node was the last


def _is_private_folder(path: Path) -> bool:
    """Whether this is a folder, and no link, in which only this user can write."""
    status = path.lstat()
    is_own_folder = stat.S_ISDIR(status.st_mode) and status.st_uid == os.getuid()
    others_may_write = status.st_mode & (stat.S_IWGRP | stat.S_IWOTH)
    return is_own_folder and not others_may_write


def _age(path: Path) -> float:
    """Return the seconds between the file's last change and now, in either direction; infinite if it is missing."""
    try:
        return abs(time.time() - path.stat().st_mtime)
    except FileNotFoundError:
        return math.inf


def _temporary_folder() -> Path:
    runtime = os.environ.get("XDG_RUNTIME_DIR", "")
    try:
        if runtime and os.access(runtime, os.W_OK):  # a scheduler may pass on the folder of another host
            return Path(runtime)
        return Path(tempfile.gettempdir())
    except OSError:  # a container with a read-only root often has this one; if not, there are no lock files
        return Path("/dev/shm")  # noqa: S108 - find_dead() checks who owns our folder in it


def _boot_id() -> str:
    """Names this host until it is started again."""
    try:
        return Path("/proc/sys/kernel/random/boot_id").read_text()
    except OSError:
        return socket.gethostname()
