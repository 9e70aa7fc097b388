"""The checkpoint folders of Transformers. An empty file, the *mark*, shows that a folder is complete."""

from __future__ import annotations

import logging
import os
import re
from pathlib import Path

from rdzv_launcher.worker.trainer_checkpoints.shared_folder import list_folder, local_folder

logger = logging.getLogger("rdzv_core.worker")

_MARK = "whole"
_CHECKPOINT_NAME = re.compile(r"checkpoint-(0|[1-9][0-9]*)")


def latest_checkpoint(folder: str | os.PathLike[str]) -> str | None:
    """Return the marked checkpoint with the highest step, for ``resume_from_checkpoint``; None if there is none.

    It creates a missing folder and changes nothing else, so any program may call it while a job trains.

    Args:
        folder: The ``output_dir`` of a trainer with the callback ``AtomicCheckpoints``.
    """
    path = local_folder(folder)
    steps = _find_steps(path)
    step = _latest_marked_step(path, steps)
    if step is not None:
        return str(checkpoint_of(path, step))

    if steps:  # the first save was killed, or the script has saved without our callback
        newest = checkpoint_of(path, steps[-1])
        logger.warning("Not resuming from %s. If it is complete, create the empty file '%s' in it.", newest, _MARK)
    return None


def checkpoint_of(folder: Path, step: int) -> Path:
    """Return where the trainer saves this step."""
    return folder / f"checkpoint-{step}"


def find_half_written(folder: Path, resumed_step: int) -> list[Path]:
    """Return the checkpoints that were begun after the latest marked checkpoint, if the job resumes from that."""
    steps = _find_steps(folder)

    # Otherwise the later checkpoints may be complete: a script without our callback saves them without marks.
    if _latest_marked_step(folder, steps) != resumed_step:
        return []
    return [checkpoint_of(folder, step) for step in steps if step > resumed_step]


def sync_files(checkpoint: Path) -> None:
    """Write to the disk what this host has cached of the checkpoint."""
    for path in checkpoint.rglob("*"):
        if path.is_file():
            with path.open("rb") as file:
                os.fsync(file.fileno())


def mark(checkpoint: Path) -> None:
    """Declare the checkpoint complete. Each host must have synced its files before."""
    (checkpoint / _MARK).touch()


def _find_steps(folder: Path) -> list[int]:
    """Return the steps of all checkpoints, with or without a mark, in ascending order."""
    steps = []
    for path in list_folder(folder):
        match = _CHECKPOINT_NAME.fullmatch(path.name)
        if match:
            steps.append(int(match[1]))
    return sorted(steps)


def _latest_marked_step(folder: Path, steps: list[int]) -> int | None:
    # Begin with the newest checkpoint, because a live job may be deleting the oldest.
    for step in reversed(steps):
        if _MARK in os.listdir(checkpoint_of(folder, step)):  # on NFS, exists() may be out of date
            return step
    return None
