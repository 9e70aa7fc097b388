"""Refuses saved work that would stay on one host's disk, while the checkpoints go to a URL.

Many scripts for a folder write a best model or a milestone under a random name with the suffix ``.draft``, and rename
it. Some libraries send the path of rank 0 to all ranks. With a URL, both still work, and nobody notices the loss until
a restart. Only an audit hook can see such a write.
"""

from __future__ import annotations

import os
import re
import sys
import weakref
from functools import cache
from pathlib import Path
from typing import Any

from rdzv_launcher.for_training import TrainingRefused, scratch
from rdzv_training.folders.mounts import read_type

_DRAFT = re.compile(r"[0-9a-f]{32}\.draft")
_LOCAL_DISKS = frozenset({"btrfs", "ext3", "ext4", "f2fs", "overlay", "tmpfs", "xfs", "zfs"})

_buckets: weakref.WeakSet[object] = weakref.WeakSet()
_new_parts: set[Path] = set()
"""The folders that the script has created directly in a scratch folder."""
_own_parts: set[Path] = set()
"""The folders that :func:`create_own_part` is creating at this moment."""


def refuse_folder_named_as(url: str) -> None:
    """Raise if the script has passed the URL to ``os.makedirs()``. Its own files would then go into that folder."""
    folder = Path(url).absolute()
    if os.path.isdir(folder):
        raise TrainingRefused(
            f"The local folder {folder} exists, so a script has used {url} as a path. Files in it do not reach the "
            "bucket. Write them with checkpoints.open(), and move that folder away."
        )


def create_own_part(folder: Path) -> None:
    """Create the folder for a rank's part of a save. No other save of this process then takes it for a foreign one."""
    _own_parts.add(folder)
    try:
        folder.mkdir()
    finally:
        _own_parts.discard(folder)


def refuse_foreign_part(own_part: Path) -> None:
    """Raise if this rank has created the folder of another rank. That rank is on another host, and cannot upload it."""
    parts = {part for part in _new_parts.copy() if part.name == own_part.name}
    _new_parts.difference_update(parts)
    if parts - {own_part}:
        raise TrainingRefused(
            "The function 'write' has saved into the folder of a rank on another host, so this rank's files would not "
            "reach the bucket. Lightning Fabric does that with shards. Let each rank write into the folder that it "
            "gets, as torch.distributed.checkpoint does, or use a shared folder instead of a URL."
        )


def refuse_beside(bucket: object) -> None:
    """Refuse such drafts for as long as this bucket is in use."""
    _buckets.add(bucket)
    _install_hook()


@cache  # a hook cannot be removed
def _install_hook() -> None:
    sys.addaudithook(_audit)


def _audit(event: str, arguments: tuple[Any, ...]) -> None:
    if event == "open":
        file, _, flags = arguments
        if flags & os.O_CREAT:
            _refuse_if_local_draft(file, remedy='Write it with checkpoints.open(NAME, "wb").')
    elif event == "os.mkdir":
        folder = Path(os.fsdecode(arguments[0]))
        is_scripts_part = folder.parent.parent.name.startswith(scratch.PREFIX) and folder not in _own_parts
        if is_scripts_part and not folder.exists():
            _new_parts.add(folder)
    elif event == "shutil.copytree":
        _, target = arguments
        _refuse_if_local_draft(target, remedy='Copy it with checkpoints.copy_latest("milestones").')


def _refuse_if_local_draft(file: object, *, remedy: str) -> None:
    if not _buckets or not isinstance(file, str | Path) or not _DRAFT.fullmatch(os.path.basename(file)):
        return

    folder = Path(file).absolute().parent
    is_part_of_save = any(part.startswith(scratch.PREFIX) for part in folder.parts)
    if not is_part_of_save and read_type(folder) in _LOCAL_DISKS:
        raise TrainingRefused(
            f"The checkpoints are in a bucket, but this script writes a model into {folder}, on the disk of one host. "
            f'{remedy} See "Keep, move or go back" in docs/checkpoints.md.'
        )
