"""Keeps checkpoints in a folder that all nodes share. The script writes straight into it."""

from __future__ import annotations

import os
import shutil
from collections.abc import Iterator
from contextlib import contextmanager
from functools import cached_property
from pathlib import Path
from typing import BinaryIO
from uuid import uuid4

from rdzv_training.checkpoints import checks, deleting, layout, syncing
from rdzv_training.checkpoints.layout import RANKS_DONE, Name
from rdzv_training.checkpoints.ranks import Ranks
from rdzv_training.folders import claim
from rdzv_training.folders.mounts import Mount, create_folder


class Folder:
    """See :class:`~rdzv_training.checkpoints.storage.Storage` for each method."""

    is_remote = False

    def __init__(self, folder: str | os.PathLike[str]) -> None:
        self.root = layout.find_root(folder).absolute()

    @cached_property
    def _mount(self) -> Mount:
        """Only rank 0 needs it."""
        return Mount(self.root)

    # --- a start

    def require_shared(self, ranks: Ranks) -> None:
        checks.require_shared_folder(self.root, ranks, self._mount if ranks.rank == 0 else None)

    def scan(self) -> tuple[list[Name], Name | None]:
        return layout.scan_afresh(self.root, self._mount)

    def prepare_resume(self, name: Name) -> None:
        os.listdir(self.root / str(name))  # on NFS, this shows the files of the other nodes

    def fetch(self, name: Name) -> Path:
        return self.root / str(name)

    def fetch_file(self, name: Name, file_name: str) -> Path:
        return self.root / str(name) / file_name

    def drop_other_download(self, name: Name) -> None:
        """Nothing is downloaded."""

    def refuse_unsafe_deletions(self) -> None:
        self._mount.refuse_late_uploads("pass the bucket's URL, such as s3://bucket/run, or pass keep=None")

    def claim(self) -> bool:
        return claim.claim(self.root)

    def release(self) -> None:
        claim.release(self.root)

    # --- a save

    def begin_part(self, name: Name) -> Path:
        # Every rank creates both folders, because in a mounted bucket, other hosts do not see an empty folder.
        folder = self.root / str(name)
        create_folder(folder)
        create_folder(folder / RANKS_DONE)
        return folder

    def mark_milestone(self, name: Name) -> None:
        syncing.create_empty_file(self.root / str(name) / RANKS_DONE / layout.MILESTONE)

    def explain_failed_write(self) -> None:
        """The script's own error names this folder."""

    def end_part(self, folder: Path, ranks: Ranks) -> None:
        try:
            syncing.sync_part(folder, ranks.rank)
            syncing.create_empty_file(folder / RANKS_DONE / layout.mark_name(ranks.rank, ranks.world))
        except (FileNotFoundError, FileExistsError) as error:
            raise RuntimeError(
                f"{folder} was deleted during its save. Either this worker was replaced, or a second job trains in "
                f"the same folder, or the function 'write' has removed '{RANKS_DONE}'."
            ) from error

    def is_complete(self, name: Name) -> bool:
        return layout.is_complete_afresh(self.root, name, self._mount)

    def sync(self, name: Name) -> None:
        syncing.sync_checkpoint(self.root / str(name))

    def delete(self, name: Name, *, is_complete: bool) -> None:
        if is_complete:
            deleting.delete_complete(self.root, name)
        elif not layout.is_complete_after_probes(self.root, name, self._mount):
            deleting.delete_incomplete(self.root, name)

    # --- the user's own files

    def copy(self, name: Name, subfolder: str) -> None:
        target = self.root / subfolder / str(name)
        create_folder(target.parent)
        if layout.is_complete(target.parent, name):
            return

        draft = _name_draft(target)
        try:
            shutil.copytree(self.root / str(name), draft)
            syncing.sync_checkpoint(draft)
            draft.rename(target)
        finally:
            shutil.rmtree(draft, ignore_errors=True)

    def read_file(self, name: str) -> BinaryIO:
        os.listdir(self.root)  # NFS may remember that the file was missing
        return (self.root / name).open("rb")

    @contextmanager
    def write_file(self, name: str) -> Iterator[BinaryIO]:
        draft = _name_draft(self.root / name)
        try:
            with draft.open("xb") as file:
                yield file
            syncing.sync_file(draft)
            draft.replace(self.root / name)
        finally:
            draft.unlink(missing_ok=True)


def _name_draft(target: Path) -> Path:
    """No other process uses this name, not even a replaced worker."""
    return target.with_name(f"{uuid4()}.draft")
