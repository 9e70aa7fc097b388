"""Keeps checkpoints at a URL. Each rank writes into a local folder, uploads its files, and then uploads its mark.

``rdzv drill`` cannot see requests, so it learns from audit events what happens in the bucket.
"""

from __future__ import annotations

import hashlib
import logging
import sys
import threading
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import BinaryIO

from rdzv_launcher.for_training import scratch, uploading, yield_to_guard
from rdzv_training.buckets import transfers
from rdzv_training.buckets.claims import BucketClaims
from rdzv_training.buckets.objects import BucketPath, open_url
from rdzv_training.checkpoints import checks, deleting, layout, local_files
from rdzv_training.checkpoints.layout import RANKS_DONE, Name
from rdzv_training.checkpoints.ranks import Ranks
from rdzv_training.folders import claim

logger = logging.getLogger("rdzv_core.worker")

SILENT_SECONDS = 10.0
"""If a start takes longer, the log says what it waits for."""

_downloads: dict[str, scratch.Scratch] = {}
"""By the URL of its root: this process's last download. A script may keep that path, and drop its ``Checkpoints``."""


class Bucket:
    """See :class:`~rdzv_training.checkpoints.storage.Storage` for each method."""

    is_remote = True

    def __init__(self, url: str) -> None:
        self.root = open_url(url)
        if layout.parse_name(self.root.name):
            raise ValueError(f"{self.root} is a single checkpoint. Pass the URL that contains the checkpoints.")

        self._claims = BucketClaims(self.root)
        self._part: scratch.Scratch | None = None
        """Holds this rank's files, from the beginning of a save until they are uploaded."""
        self._listings: dict[Name, dict[str, BucketPath]] = {}
        self._fetched_files: dict[str, scratch.Scratch] = {}
        """Holds what a resume has downloaded, for the other ranks of this host, until the next save."""

    # --- a start

    def require_shared(self, ranks: Ranks) -> None:
        scratch.sweep()  # removes what killed workers have left on this host
        local_files.refuse_beside(self)
        with self._warning_of_silence():
            checks.require_shared_bucket(self.root, ranks)

    def scan(self) -> tuple[list[Name], Name | None]:
        with self._warning_of_silence():
            return layout.scan(self.root)

    def prepare_resume(self, name: Name) -> None:
        """Nothing is downloaded yet, because a sharded script reads only its share."""

    def fetch(self, name: Name) -> Path:
        # All ranks of a host ask for the same local folder, and the first one fills it.
        source = self.root / str(name)
        shared = scratch.Scratch(hashlib.sha256(source.url.encode()).hexdigest())
        _downloads[self.root.url] = shared

        folder = shared.path / str(name)
        with shared.exclusively():
            if not folder.exists():
                self._download(name, shared).rename(folder)
        return folder

    def fetch_file(self, name: Name, file_name: str) -> Path:
        # Each file has its own local folder, so that the ranks of a host download their own files at the same time.
        source = self.root / str(name) / file_name
        shared = scratch.Scratch(hashlib.sha256(source.url.encode()).hexdigest())
        self._fetched_files[file_name] = shared

        file = shared.path / str(name) / file_name
        with shared.exclusively():
            if not file.exists():
                self._download(name, shared, only=file_name).rename(file.parent)
        return file

    def drop_other_download(self, name: Name) -> None:
        self._fetched_files.clear()
        download = _downloads.get(self.root.url)
        if download and not (download.path / str(name)).exists():
            del _downloads[self.root.url]

    def refuse_unsafe_deletions(self) -> None:
        """An upload is durable when it returns."""

    def claim(self) -> bool:
        local_files.refuse_folder_named_as(self.root.url)
        return claim.take(self._claims)

    def release(self) -> None:
        self._claims.end()

    def _download(self, name: Name, shared: scratch.Scratch, *, only: str | None = None) -> Path:
        source = self.root / str(name)
        draft = shared.path / "draft"
        objects = source.walk() if only is None else [self._find_object(name, only)]
        source_by_file = {draft / path.relative_to(source): path for path in objects if path.name}
        for file, path in source_by_file.items():
            if ".." in file.relative_to(draft).parts:
                raise OSError(f"{path} would be downloaded to a place outside its checkpoint. Delete that object.")

        shared.require_room(transfers.count_bytes(source_by_file.values()))
        transfers.download(source_by_file, source if only is None else source / only)
        if only is None and not layout.is_complete(self.root, name):  # a deletion begins with a mark
            raise FileNotFoundError(f"{source} was deleted during its download.")
        return draft

    def _find_object(self, name: Name, file_name: str) -> BucketPath:
        """Only a listing tells the size of an object."""
        source = self.root / str(name)
        if name not in self._listings:
            self._listings[name] = {path.name: path for path in source.scan()}
        if file_name not in self._listings[name]:
            raise FileNotFoundError(f"{source / file_name} does not exist.")
        return self._listings[name][file_name]

    @contextmanager
    def _warning_of_silence(self) -> Iterator[None]:
        """The client retries for minutes without a word, even if its endpoint is mistyped."""
        text = "Still waiting for %s after %.0f s. If this lasts, check the client's endpoint, and the network."
        timer = threading.Timer(SILENT_SECONDS, logger.warning, (text, self.root, SILENT_SECONDS))
        timer.start()
        try:
            yield
        finally:
            timer.cancel()

    # --- a save

    def begin_part(self, name: Name) -> Path:
        yield_to_guard()
        sys.audit("rdzv_core.bucket.begin", f"{self.root}/{name}")
        self._part = scratch.Scratch()
        folder = self._part.path / str(name)
        local_files.create_own_part(folder)
        return folder

    def mark_milestone(self, name: Name) -> None:
        (self.root / str(name) / RANKS_DONE / layout.MILESTONE).write_bytes(b"")

    def explain_failed_write(self) -> None:
        if self._part:
            self._part.log_if_full()

    def end_part(self, folder: Path, ranks: Ranks) -> None:
        local_files.refuse_foreign_part(folder)
        for other in folder.parent.iterdir():
            if other != folder:
                raise RuntimeError(
                    f"The function 'write' has created {other.name} beside its folder, and that would not reach "
                    f"{self.root}. Write it with checkpoints.open()."
                )

        target = self.root / folder.name
        with uploading():
            target_by_file = {file: target / file.relative_to(folder).as_posix() for file in _list_files(folder)}
            if target_by_file:
                transfers.upload(target_by_file, target)
            (target / RANKS_DONE / layout.mark_name(ranks.rank, ranks.world)).write_bytes(b"")
        sys.audit("rdzv_core.bucket.end", target.url)
        self._part = None  # without a reference, a scratch folder is removed

    def is_complete(self, name: Name) -> bool:
        return layout.is_complete(self.root, name)

    def sync(self, name: Name) -> None:
        """An upload is durable when it returns."""

    def delete(self, name: Name, *, is_complete: bool) -> None:
        sys.audit("rdzv_core.bucket.destroy", f"{self.root}/{name}", name.time / 1e6)
        deleting.delete_in_bucket(self.root, name)

    # --- the user's own files

    def copy(self, name: Name, subfolder: str) -> None:
        if layout.is_complete(self.root / subfolder, name):
            return

        source = self.root / str(name)
        target = self.root / subfolder / str(name)
        objects = [path for path in source.walk() if path.name]
        marks = [path for path in objects if layout.is_mark(path.relative_to(source))]
        files = [path for path in objects if not layout.is_mark(path.relative_to(source))]

        sys.audit("rdzv_core.bucket.begin", target.url)
        transfers.copy([files, marks], source, target)  # the marks come last, so half a copy never looks complete
        sys.audit("rdzv_core.bucket.end", target.url)

    def read_file(self, name: str) -> BinaryIO:
        return (self.root / name).open_for_reading()

    @contextmanager
    def write_file(self, name: str) -> Iterator[BinaryIO]:
        target = self.root / name
        local = scratch.Scratch()
        try:
            with (local.path / name).open("xb") as file:
                yield file

            with suppress(FileNotFoundError):
                sys.audit("rdzv_core.bucket.destroy", target.url, target.read_time().timestamp())
            sys.audit("rdzv_core.bucket.begin", target.url)
            with uploading():
                transfers.upload({local.path / name: target}, target)
            sys.audit("rdzv_core.bucket.end", target.url)
        except Exception:
            local.log_if_full()
            raise
        finally:
            local.release()


def _list_files(folder: Path) -> Iterator[Path]:
    """Yield the script's files. A link to a file is uploaded as that file."""
    for path in sorted(folder.iterdir()):
        if path.is_file():
            yield path
        elif path.is_dir() and not path.is_symlink():
            yield from _list_files(path)
        else:
            raise RuntimeError(f"A bucket cannot keep {path}, which is neither a file nor a folder. Save a copy of it.")
