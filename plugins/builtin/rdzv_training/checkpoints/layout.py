"""The layout of checkpoints in a folder or a bucket. It is a stored format, which later releases must read::

    step-000000120-1798919062123456/    the script's files; the second number is a time in microseconds
        ranks-done/0-of-2               a *mark*: an empty file, which says that this rank's part is written
        ranks-done/milestone            only in a checkpoint that is never deleted; written before rank 0's mark

A checkpoint is *complete* when it has the marks of all ranks, and at least one entry of the script. The folder that
holds the checkpoints is the *root*.

This module lists folders instead of asking for single files, because NFS remembers for up to a minute that a file did
not exist. It raises the errors of the storage, so that no checkpoint is skipped or deleted by mistake.
"""

from __future__ import annotations

import os
import re
from collections.abc import Callable, Collection, Sequence
from functools import partial
from pathlib import Path
from typing import NamedTuple

from rdzv_training.buckets.objects import BucketPath
from rdzv_training.folders.home_folder import choose_folder
from rdzv_training.folders.mounts import PROBE, Mount

Place = Path | BucketPath
"""A folder on a disk, or in a bucket."""

RANKS_DONE = "ranks-done"
"""The folder in a checkpoint that has the mark of each rank."""

MILESTONE = "milestone"

_NAME = re.compile(r"step-(?P<step>[0-9]{9,18})(-(?P<time>[0-9]{16}))?")
_MARK = re.compile(r"[0-9]+-of-[1-9][0-9]*")


class Name(NamedTuple):
    """The name of a checkpoint's folder. Names sort from old to new."""

    step: int
    time: int

    @property
    def is_from_old_recipe(self) -> bool:
        """The FSDP2 recipe of 0.1.22 and earlier wrote neither a time nor marks."""
        return self.time == 0

    def __str__(self) -> str:
        if self.is_from_old_recipe:
            return f"step-{self.step:09}"
        return f"step-{self.step:09}-{self.time:016}"


def find_latest_in_folder(folder: str | os.PathLike[str]) -> Path | None:
    """Return the newest complete checkpoint, or None. On FUSE, only fresh listings can show that there is none."""
    root = find_root(folder)
    _, newest = scan(root)
    if newest is None and (mount := Mount(root)).is_fuse:
        _, newest = scan_afresh(root, mount)
    return None if newest is None else root / str(newest)


def find_root(folder: str | os.PathLike[str]) -> Path:
    """Return the root that a script means by this path, which may begin with ``~``."""
    return choose_folder(folder, _latest_step)


def _latest_step(root: Path) -> int | None:
    _, newest = scan(root)
    return None if newest is None else newest.step


def scan(root: Place) -> tuple[list[Name], Name | None]:
    """Return all names, and the name of the newest complete checkpoint."""
    return _scan(root, partial(is_complete, root))


def scan_afresh(root: Path, mount: Mount) -> tuple[list[Name], Name | None]:
    """Like :func:`scan`, but it trusts no cached listing."""
    mount.refresh(root)
    return _scan(root, partial(is_complete_afresh, root, mount=mount))


def _scan(root: Place, counts: Callable[[Name], bool]) -> tuple[list[Name], Name | None]:
    # If a job completes one checkpoint and deletes another meanwhile, a single pass can miss both.
    # See "Reading beside a live job" in docs/internals/checkpoints.md.
    previous_pass = None
    while True:
        names = list_names(root)
        newest = next((name for name in names if counts(name)), None)
        if (names, newest) == previous_pass:
            return names, newest
        previous_pass = names, newest


def list_names(root: Place) -> list[Name]:
    """Return the folders that have exactly our names, newest first."""
    names = []
    for entry in _list_entries(root):
        name = parse_name(entry.name)
        if name is not None and entry.is_dir():
            names.append(name)
    return sorted(names, reverse=True)


def parse_name(text: str) -> Name | None:
    """Return None unless we could have written this very text."""
    match = _NAME.fullmatch(text)
    if match is None:
        return None

    name = Name(int(match["step"]), int(match["time"] or 0))
    return name if str(name) == text else None


def is_complete(root: Place, name: Name) -> bool:
    """Whether a job may resume from this checkpoint."""
    folder = root / str(name)
    try:
        entries = {entry for entry in _list_entry_names(folder) if not entry.startswith(PROBE)}
    except FileNotFoundError:  # it has just been deleted
        return False

    if name.is_from_old_recipe:
        return ".metadata" in entries  # torch writes it last
    if RANKS_DONE not in entries or entries == {RANKS_DONE}:  # a checkpoint needs both marks and files of the script
        return False
    return _has_all_marks(folder)


def is_complete_afresh(root: Path, name: Name, mount: Mount) -> bool:
    """Like :func:`is_complete`, but on FUSE, a "no" must come from fresh listings."""
    return is_complete(root, name) or is_complete_after_probes(root, name, mount)


def is_complete_after_probes(root: Path, name: Name, mount: Mount) -> bool:
    """Look again at a checkpoint that seemed incomplete. Without FUSE there is no second look, and the result is False.

    A FUSE mount may have cached a listing from the middle of the save. So this refreshes each listing that it needs, by
    briefly creating an entry in that folder, a probe.
    """
    folder = root / str(name)
    if not mount.refresh(folder / RANKS_DONE) or not _has_all_marks(folder):
        return False

    if is_complete(root, name):
        return True

    # All ranks are done, but the listing of the script's files may be old too. A probe there now disturbs no save.
    return mount.refresh(folder) and is_complete(root, name)


def _has_all_marks(folder: Place) -> bool:
    try:
        marks = list_marks(folder)
    except FileNotFoundError:  # it has just been deleted
        return False
    return bool(marks) and first_missing_mark(marks) is None


def is_milestone(root: Place, name: Name) -> bool:
    """Whether a complete checkpoint was saved for ``keep_every``."""
    try:
        return MILESTONE in _list_entry_names(root / str(name) / RANKS_DONE)
    except FileNotFoundError:  # it has just been deleted
        return False


def mark_name(rank: int, world: int) -> str:
    """The name of a rank's mark."""
    return f"{rank}-of-{world}"


def is_mark(path: str) -> bool:
    """Whether a path within a checkpoint is that of a mark, such as ``ranks-done/0-of-2``."""
    folder, _, name = path.partition("/")
    return folder == RANKS_DONE and _MARK.fullmatch(name) is not None


def list_marks(folder: Place) -> set[str]:
    """Return the marks of a checkpoint. Only files count, because a folder with such a name blocks that mark."""
    entries = _list_entries(folder / RANKS_DONE)
    return {entry.name for entry in entries if _MARK.fullmatch(entry.name) and entry.is_file()}


def first_missing_mark(marks: Collection[str]) -> str | None:
    """Return the mark of the lowest rank that has none. Only a mark tells the world size, so one must exist."""
    world = max(int(mark.partition("-of-")[2]) for mark in marks)
    expected = (mark_name(rank, world) for rank in range(world))
    return next((mark for mark in expected if mark not in marks), None)


def _list_entries(folder: Place) -> Sequence[os.DirEntry[str] | BucketPath]:
    if isinstance(folder, BucketPath):
        return folder.scan()
    with os.scandir(folder) as entries:
        return list(entries)


def _list_entry_names(folder: Place) -> list[str]:
    if isinstance(folder, BucketPath):
        return [entry.name for entry in folder.scan() if entry.name]
    return os.listdir(folder)
