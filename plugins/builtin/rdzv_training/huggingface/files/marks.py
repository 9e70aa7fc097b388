"""Marks, renames and deletes the folders of Transformers. An empty file, the *mark*, shows that one is complete."""

from __future__ import annotations

import logging
import os
import shutil
import time
from contextlib import suppress
from pathlib import Path

from rdzv_training.folders import lookups
from rdzv_training.huggingface.files.flaws import SENTINEL, STATE, WHOLE_FILE

logger = logging.getLogger("rdzv_core.worker")

START_FILE = "_no-checkpoint-yet"
"""The mark of a start. It contains the step when the first save is due, and is deleted when that save is marked."""


def checkpoint_of(folder: Path, step: int) -> Path:
    """Return where the trainer saves this step."""
    return folder / f"checkpoint-{step}"


def list_names(checkpoint: Path) -> frozenset[str]:
    """Return the names in the folder of a checkpoint; none if there is no such folder."""
    try:
        return frozenset(os.listdir(checkpoint))  # on NFS, exists() may be out of date
    except FileNotFoundError, NotADirectoryError:  # it has just been deleted, or is no checkpoint
        return frozenset()


def lacks_only_mark(checkpoint: Path) -> bool:
    """Whether the trainer has written its last file into this checkpoint, and nobody has marked it."""
    names = list_names(checkpoint)
    return STATE in names and SENTINEL not in names and WHOLE_FILE not in names


def is_older_than_mark(checkpoint: Path, mark_file: Path) -> bool:
    """Whether all files of this checkpoint were there before that mark."""
    try:
        times = [path.lstat().st_mtime for path in checkpoint.iterdir()]
        return bool(times) and max(times) < mark_file.stat().st_mtime
    except FileNotFoundError, NotADirectoryError:  # another node is deleting it
        return False


def sync_files(checkpoint: Path) -> None:
    """Write to the disk what this host has cached of the checkpoint."""
    for path in lookups.list_below(checkpoint):
        if path.is_file():
            with path.open("rb") as file:
                os.fsync(file.fileno())


def mark(checkpoint: Path) -> None:
    """Declare the checkpoint complete. Each host must have synced its files before."""
    (checkpoint / WHOLE_FILE).touch()
    unmark_start(checkpoint.parent)


def mark_start(folder: Path, due_step: int) -> None:
    """Declare that the first save into this folder comes by this step, and will get a mark."""
    with suppress(OSError):  # the trainer reports a folder that it cannot write to
        (folder / START_FILE).write_text(str(due_step))


def is_first_save(folder: Path, step: int) -> bool:
    """Whether the checkpoint of this step is the first save after the marked start.

    A job that died before it saved leaves that mark behind. So a checkpoint does not count if it is older than the
    mark, or past the step that was due.
    """
    start = folder / START_FILE
    try:
        due_step = int(start.read_bytes())
    except OSError, ValueError:  # a live job has just saved, or a kill has left the file empty
        return False
    return step <= due_step and not is_older_than_mark(checkpoint_of(folder, step), start)


def unmark_start(folder: Path) -> None:
    """Undo :func:`mark_start`, if it was called."""
    with suppress(OSError):  # some mounts of a bucket cannot delete
        (folder / START_FILE).unlink()


def _is_trainers_folder(checkpoint: Path) -> bool:
    """Whether the trainer may have written it. It makes no link, and no file of that name."""
    return checkpoint.is_dir() and not checkpoint.is_symlink()


def set_aside(checkpoint: Path, step: int) -> None:
    """Give a skipped checkpoint a name that the trainer ignores. It may be an export, or a whole save without mark."""
    if not _is_trainers_folder(checkpoint):
        return
    target = checkpoint.with_name(f"_skipped-{step}-{int(time.time())}")
    try:
        checkpoint.rename(target)
    except FileNotFoundError:  # with save_on_each_node, another node was faster
        return
    except OSError as error:
        logger.warning("Cannot move %s out of the trainer's way: %s", checkpoint, error)
    else:
        logger.warning("Moved %s to %s. If it is an interrupted save, you can delete it.", checkpoint, target)


def delete(checkpoint: Path) -> None:
    """Delete a damaged checkpoint. Other nodes may do so at the same time, as with ``save_on_each_node``."""
    if not _is_trainers_folder(checkpoint):
        return
    logger.warning("Deleting the interrupted save %s.", checkpoint)

    # After a kill in the deletion, the rest must not look complete.
    for name in (WHOLE_FILE, STATE):
        (checkpoint / name).unlink(missing_ok=True)

    # The rest is flawed in any case. On NFS, it stays as long as a frozen worker has a file of it open.
    shutil.rmtree(checkpoint, ignore_errors=True)
