"""Creates and lists folders in ways that also hold on a mounted bucket.

A FUSE mount need not keep the rules of a disk. It may keep a listing until this host changes the folder, or list
nothing just after its start. So an empty or old listing is no evidence there. A *probe* is an entry that we create for
a moment: a listing that shows it is fresh.
"""

from __future__ import annotations

import os
import re
from contextlib import suppress
from pathlib import Path
from time import sleep
from uuid import uuid4

from rdzv_launcher.for_training import TrainingRefused

PROBE = ".probe-"
"""How the name of a probe begins. So does that of the test file by which the ranks check that they share a folder."""

SEE_BUCKETS = 'See "Buckets" in docs/checkpoints.md.'

_URL_AS_PATH = re.compile(r"(^|/)[a-z][a-z0-9+]+:/")
"""How a URL begins after ``Path()`` has dropped one of its slashes. ``resolve()`` puts a folder before it."""

_LISTINGS = 16
"""How often a listing may lack the probe, once a second. A mount may list nothing in its first ten seconds."""

_folders_that_keep_probes: set[Path] = set()
"""A probe could not be deleted there. A program that polls must not fill them."""


class Mount:
    """The file system of a folder. The folder need not exist yet.

    It is found by its device, in ``/proc/self/mountinfo``.
    """

    def __init__(self, folder: Path) -> None:
        self._folder = folder
        self._type = read_type(folder)
        self.is_fuse = self._type.startswith("fuse")
        self.is_nfs = self._type.startswith("nfs")

    def refresh(self, folder: Path) -> bool:
        """On FUSE, make the next listing of a folder fresh, with one probe. Return whether it has done so.

        Raises:
            RuntimeError: The mount does not list the probe.
        """
        if not self.is_fuse or folder in _folders_that_keep_probes:
            return False

        # Some mounts that delete no files can still remove an empty folder.
        probe = folder / f"{PROBE}{uuid4().int}"
        for _ in range(_LISTINGS):
            try:
                probe.mkdir(exist_ok=True)  # each time, because only a change may end a cached listing
            except OSError:  # a reader needs no right to write, and a clean-up needs no room
                return False

            try:
                if probe.name in os.listdir(folder):
                    return True
            except FileNotFoundError:  # a clean-up has deleted the folder
                return False
            finally:
                _remove_probe(probe)
            sleep(1)

        raise RuntimeError(
            f"The listing of {folder} still lacks a new entry after {_LISTINGS - 1} s, so it may also lack "
            f"checkpoints. Check the mount's caches. {SEE_BUCKETS}"
        )

    def refuse_late_uploads(self, other_remedy: str) -> None:
        """Raise if rclone's write cache is on, which ignores ``fsync``. Call this before any checkpoint is deleted.

        The folder must exist. ``other_remedy`` ends the error, as in "pass keep=None".
        """
        if self._type == "fuse.rclone" and _can_shorten_a_file(self._folder):
            raise TrainingRefused(
                f"{self._folder} is mounted with rclone's write cache, which deletes old checkpoints before it has "
                "uploaded the new one. The loss of this node would destroy all of them. Mount it with "
                f"--vfs-cache-mode=off, or {other_remedy}."
            )


def refuse_url_as_path(folder: str | os.PathLike[str], remedy: str = "Mount the bucket, and pass its path.") -> None:
    """Raise for a folder such as ``Path("s3://bucket")``, unless somebody has mounted a bucket under that name."""
    path = Path(folder).absolute()
    if not _URL_AS_PATH.search(os.fspath(folder)) or Mount(path).is_fuse:
        return

    rescue = f" To keep what was saved so far, move the contents of {path} there." if os.path.isdir(path) else ""
    raise TrainingRefused(
        f"{folder} looks like a URL, but Path() has made it a folder on the local disk. {remedy}{rescue} {SEE_BUCKETS}"
    )


def read_type(folder: Path) -> str:
    """Return the type of the folder's file system, such as ``fuse.rclone``. It is empty if that is unknown."""
    device = _device_of(folder)
    with suppress(OSError):
        for line in Path("/proc/self/mountinfo").read_bytes().split(b"\n"):
            # As in: 36 35 0:52 / /mnt rw - fuse.rclone bucket rw
            mount, _, system = os.fsdecode(line).partition(" - ")
            if mount.split(" ")[2:3] == [device]:
                return system.split(" ")[0]
    return ""


def create_folder(folder: Path, *, parents: bool = False) -> None:
    """Create a folder unless it exists. Other hosts may do so at the same time."""
    try:
        folder.mkdir(parents=parents, exist_ok=True)
    except FileExistsError:  # the loser of that race may not see the folder yet
        sleep(1)
        with suppress(OSError):
            os.listdir(folder.parent)  # a newer NFS client forgets only then that the folder was missing
        folder.mkdir(parents=parents, exist_ok=True)


def _can_shorten_a_file(folder: Path) -> bool:
    """No mount option shows rclone's write cache. But only with that cache can rclone shorten a file."""
    probe = folder / f"{PROBE}{uuid4().int}"
    try:
        with probe.open("xb", buffering=0) as file:
            file.write(b"\n\n")
            file.truncate(1)
    except OSError:
        return False
    finally:
        with suppress(OSError):
            probe.unlink()
    return True


def _device_of(folder: Path) -> str | None:
    for path in (folder, *folder.absolute().parents):
        with suppress(OSError):
            device = path.stat().st_dev
            return f"{os.major(device)}:{os.minor(device)}"
    return None


def _remove_probe(probe: Path) -> None:
    try:
        probe.rmdir()
    except FileNotFoundError:
        pass
    except OSError:
        _folders_that_keep_probes.add(probe.parent)
