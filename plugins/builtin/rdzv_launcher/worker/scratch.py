"""Local folders for files on their way to a bucket, or from it. They are in ``TMPDIR``.

A process that uses such a folder holds a shared lock on it, which the kernel frees at its death. So any process of this
user may remove a folder whose lock is free: the next worker, or the launcher at its end.
"""

from __future__ import annotations

import errno
import logging
import os
import shutil
import socket
import stat
import tempfile
import weakref
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from uuid import uuid4

logger = logging.getLogger("rdzv_core.worker")

PREFIX = "rdzv-checkpoints-"
"""How the name of their parent begins. By this, ``rdzv drill`` knows that they hold only copies."""

_FULL_BYTES = 2**20
"""A disk with less room counts as full."""

_REMEDY = "Set TMPDIR to a folder with room for two checkpoints."


class Scratch:
    """A folder that stays until each process that has asked for its name has released it, or has died."""

    def __init__(self, name: str | None = None) -> None:
        import fcntl  # Windows lacks it

        parent = _find_parent()
        parent.mkdir(mode=0o700, exist_ok=True)
        if not _is_private(parent):  # a script unpickles what it finds there
            raise PermissionError(f"{parent} is not a private folder of this user. Remove it, or set TMPDIR.")

        self.path = parent / (name or uuid4().hex)
        descriptor = None
        while descriptor is None:  # a sweep may come between these two calls
            self.path.mkdir(exist_ok=True)
            descriptor = _lock(self.path, fcntl.LOCK_SH)
        self.release = weakref.finalize(self, _release, descriptor, os.getpid())

    @contextmanager
    def exclusively(self) -> Iterator[None]:
        """Wait until no other holder of this folder is in such a block."""
        import fcntl

        with (self.path / "lock").open("a") as lock:
            fcntl.flock(lock, fcntl.LOCK_EX)
            try:
                yield
            finally:
                fcntl.flock(lock, fcntl.LOCK_UN)  # a fork would keep the lock after close()

    def require_room(self, size: int) -> None:
        """Raise unless so many bytes fit."""
        free = shutil.disk_usage(self.path).free
        if free < size:
            text = f"{size / 1e6:.0f} MB do not fit into {self.path.parent}, which has {free / 1e6:.0f} MB. {_REMEDY}"
            raise OSError(errno.ENOSPC, text)

    def log_if_full(self) -> None:
        """After a failed write. The errors of ``torch.save()`` name neither the cause nor the folder."""
        with suppress(OSError):
            if shutil.disk_usage(self.path).free < _FULL_BYTES:
                logger.error("The disk of %s is full, where a save waits for its upload. %s", self.path.parent, _REMEDY)


def sweep() -> None:
    """Remove the folders that no process uses."""
    with suppress(OSError):
        parent = _find_parent()
        if _is_private(parent):
            for path in list(parent.iterdir()):
                _remove_if_unused(path)


def _remove_if_unused(path: Path) -> None:
    import fcntl

    descriptor = _lock(path, fcntl.LOCK_EX | fcntl.LOCK_NB)
    if descriptor is None:
        return
    try:
        renamed = path.rename(path.with_name(uuid4().hex))  # so that nobody finds half a download
        shutil.rmtree(renamed, ignore_errors=True)
    finally:
        _unlock(descriptor)


def _find_parent() -> Path:
    """It has the host's name, because hosts may share ``TMPDIR`` without sharing their locks."""
    return Path(tempfile.gettempdir(), f"{PREFIX}{os.getuid()}-{socket.gethostname()}")


def _is_private(folder: Path) -> bool:
    found = folder.lstat()
    return stat.S_ISDIR(found.st_mode) and found.st_uid == os.getuid() and not found.st_mode & stat.S_IWOTH


def _lock(path: Path, kind: int) -> int | None:
    """Return the descriptor that holds the lock; None if the lock is taken, or the folder is gone."""
    import fcntl

    with suppress(FileNotFoundError):
        descriptor = os.open(path, os.O_RDONLY)
        with suppress(BlockingIOError, FileNotFoundError):
            fcntl.flock(descriptor, kind)
            if os.path.samestat(os.fstat(descriptor), path.stat()):
                return descriptor
        os.close(descriptor)
    return None


def _unlock(descriptor: int) -> None:
    import fcntl

    fcntl.flock(descriptor, fcntl.LOCK_UN)  # the forks of a DataLoader would keep the lock after close()
    os.close(descriptor)


def _release(descriptor: int, owner_pid: int) -> None:
    if os.getpid() == owner_pid:  # a fork shares the lock, and must not free it
        _unlock(descriptor)
        sweep()
