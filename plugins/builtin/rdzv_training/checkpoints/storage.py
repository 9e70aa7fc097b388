"""What a folder and a bucket both do. They only move and remove files: ``saver`` and ``keeper`` decide for both."""

from __future__ import annotations

import os
from contextlib import AbstractContextManager
from pathlib import Path
from typing import Any, BinaryIO, Protocol

from rdzv_launcher.for_training import make_log_visible
from rdzv_training.buckets.objects import is_url, open_url
from rdzv_training.checkpoints import layout
from rdzv_training.checkpoints.bucket import Bucket
from rdzv_training.checkpoints.folder import Folder
from rdzv_training.checkpoints.layout import Name, Place
from rdzv_training.checkpoints.ranks import Ranks


class Storage(Protocol):
    """The place of a job's checkpoints. A *part* is what one rank writes of a checkpoint."""

    @property
    def root(self) -> Place:
        """It contains the checkpoints."""

    @property
    def is_remote(self) -> bool:
        """Whether a part is uploaded after it is written, and each look costs a request."""

    # --- a start

    def require_shared(self, ranks: Ranks) -> None:
        """On all ranks: raise unless they see what rank 0 writes."""

    def scan(self) -> tuple[list[Name], Name | None]:
        """Return all names, and the name of the newest complete checkpoint."""

    def prepare_resume(self, name: Name) -> None:
        """On each rank: the script will load this checkpoint."""

    def fetch(self, name: Name) -> Path:
        """Return a folder from which this rank can read a whole checkpoint. This is no collective."""

    def fetch_file(self, name: Name, file_name: str) -> Path:
        """Return a path from which this rank can read one file of a checkpoint. This is no collective."""

    def drop_other_download(self, name: Name) -> None:
        """This checkpoint is now the latest, so the local copy of an older one may go."""

    def refuse_unsafe_deletions(self) -> None:
        """Raise if a clean-up could lose all checkpoints."""

    def claim(self) -> bool:
        """On rank 0: wait until no other job trains here, or raise. Return whether it has waited."""

    def release(self) -> None:
        """End that claim."""

    # --- a save

    def begin_part(self, name: Name) -> Path:
        """Return the folder into which this rank writes."""

    def mark_milestone(self, name: Name) -> None:
        """On rank 0, before its part: record that this checkpoint is never deleted."""

    def explain_failed_write(self) -> None:
        """Log what the script's error cannot say."""

    def end_part(self, folder: Path, ranks: Ranks) -> None:
        """Make this rank's files durable, and then add its mark."""

    def is_complete(self, name: Name) -> bool:
        """Whether a job may resume from this checkpoint. A "no" comes from no cache."""

    def sync(self, name: Name) -> None:
        """Make a complete checkpoint durable."""

    def delete(self, name: Name, *, is_complete: bool) -> None:
        """Delete an obsolete checkpoint, or a killed save."""

    # --- the user's own files

    def copy(self, name: Name, subfolder: str) -> None:
        """Copy a checkpoint into a subfolder of the root, unless it is there already."""

    def read_file(self, name: str) -> BinaryIO:
        """Open a file in the root."""

    def write_file(self, name: str) -> AbstractContextManager[BinaryIO]:
        """Open a new file. It replaces the one in the root when the block ends without an exception."""


def open_storage(folder: str | os.PathLike[str]) -> Storage:
    """Return the storage that a script means by this path or URL."""
    return Bucket(os.fspath(folder)) if is_url(folder) else Folder(folder)


def find_latest(folder: str | os.PathLike[str]) -> Path | None:
    """Return the newest complete checkpoint in a folder or at a URL, or None. It needs no process group.

    For a URL, it returns a local copy, which stays until this process ends, or gets a newer checkpoint there.

    It changes nothing, with one exception. Before it returns None on a FUSE mount, it briefly creates empty folders, to
    check that the mount's listings are fresh.

    Raises:
        FileNotFoundError: The folder does not exist, or the URL has no objects.
    """
    if not is_url(folder):
        return layout.find_latest_in_folder(folder)

    make_log_visible()
    bucket = Bucket(os.fspath(folder))
    _, newest = bucket.scan()
    return None if newest is None else bucket.fetch(newest)


def dcp_reader(checkpoint: str | os.PathLike[str]) -> Any:
    """Return a ``storage_reader`` for ``dcp.load()``, given the path or the URL of one checkpoint.

    From a URL, each rank fetches only the bytes that it needs. torch's own reader would fetch each part many times.
    """
    from rdzv_training.checkpoints import dcp_readers  # it imports torch

    if is_url(checkpoint):
        return dcp_readers.BucketReader(open_url(os.fspath(checkpoint)))
    return dcp_readers.FileSystemReader(checkpoint)
