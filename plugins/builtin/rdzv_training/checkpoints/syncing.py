"""Moves the files of a checkpoint from a cache to the disk, so that they survive a power loss.

A rank does not know which of the files it has written, and it would be quadratic if all ranks synced all files. So rank
0 calls ``fsync`` for each file, and the other ranks call ``syncfs`` for their host. ``syncfs`` alone is not enough: on
FUSE, it reports success without reaching the file system.
"""

from __future__ import annotations

import ctypes
import errno
import os
from collections.abc import Iterator
from pathlib import Path

from rdzv_training.checkpoints.layout import RANKS_DONE

_NOT_SUPPORTED = (errno.EINVAL, errno.ENOSYS, errno.ENOTSUP)


def sync_part(folder: Path, rank: int) -> None:
    """Sync what this rank has written. Other ranks may still be writing."""
    # An error of syncfs() may concern any program's file, even from before this job. Then our own files decide.
    if rank == 0 or _does_syncfs_fail(folder):
        for path in _walk(folder):
            # Another rank may rename its draft. And some mounted buckets refuse to open a file that is being written.
            _fsync(path, skip_at=(FileNotFoundError, PermissionError))


def sync_checkpoint(folder: Path) -> None:
    """Sync a complete checkpoint, and its name. Each rank has synced its own mark."""
    for path in (*_walk(folder), folder / RANKS_DONE, folder.parent):
        _fsync(path, skip_at=(FileNotFoundError,))  # the script may move a checkpoint, or a file of it


def sync_file(path: Path) -> None:
    """Sync one file that has been closed."""
    _fsync(path, skip_at=())


def create_empty_file(path: Path) -> None:
    """Create and sync a file. It is an error if the name is taken."""
    with path.open("xb") as file:
        os.fsync(file.fileno())


def _walk(folder: Path) -> Iterator[Path]:
    """Yield the script's files and folders. Links are left out, because they may lead to a whole dataset."""
    try:
        entries = list(os.scandir(folder))
    except FileNotFoundError:  # it has just been renamed
        return

    for entry in entries:
        if entry.is_file(follow_symlinks=False):
            yield Path(entry)
        elif entry.is_dir(follow_symlinks=False) and entry.name != RANKS_DONE:
            yield from _walk(Path(entry))
    yield folder


def _fsync(path: Path, *, skip_at: tuple[type[OSError], ...]) -> None:
    """Sync a file or a folder, unless opening it raises one of these errors. The sync itself must not fail."""
    try:
        descriptor = os.open(path, os.O_RDONLY)
    except skip_at:
        return

    try:
        os.fsync(descriptor)
    except OSError as error:
        if error.errno in _NOT_SUPPORTED and path.is_dir():  # some file systems sync only files
            return
        error.filename = str(path)
        raise
    finally:
        os.close(descriptor)


def _does_syncfs_fail(folder: Path) -> bool:
    """Call ``syncfs`` for the folder's file system, and return whether it has reported an error.

    If the system does not support that call, this is no error: rank 0's ``fsync`` of each file must do, as on FUSE.
    """
    syncfs = getattr(ctypes.CDLL(None, use_errno=True), "syncfs", None)
    if syncfs is None:
        return False

    descriptor = os.open(folder, os.O_RDONLY)
    try:
        return syncfs(descriptor) != 0 and ctypes.get_errno() not in _NOT_SUPPORTED
    finally:
        os.close(descriptor)
