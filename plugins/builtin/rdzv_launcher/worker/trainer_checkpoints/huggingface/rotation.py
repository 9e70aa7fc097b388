"""Lets the trainer delete old checkpoints only when the new one has its mark.

Otherwise ``save_total_limit`` could delete the only complete checkpoint while other ranks and callbacks still write.
"""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path
from typing import Any

from rdzv_launcher.worker.resumes.huggingface import internals
from rdzv_launcher.worker.trainer_checkpoints.huggingface import marks


def postpone(trainer: Any) -> None:
    """Hold back the deletions of each save, until :func:`rotate` is called."""
    internals.wrap(trainer, internals.SAVE_CHECKPOINT, _Saves(trainer))


def rotate(trainer: Any) -> None:
    """Make the deletions that the last save has asked for."""
    saves = internals.find_wrapper(trainer, internals.SAVE_CHECKPOINT)
    if isinstance(saves, _Saves):
        saves.rotate()


def undo(trainer: Any) -> None:
    """Make the deletions that are still due, and undo :func:`postpone`."""
    rotate(trainer)
    internals.unwrap(trainer, internals.SAVE_CHECKPOINT)


class _Saves:
    """Wraps the saves of one training."""

    def __init__(self, trainer: Any) -> None:
        self._trainer = trainer
        self._deletions: list[Callable[[], None]] = []

    def __call__(self, save: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        trainer = self._trainer
        self.rotate()  # the script may have called this method itself, and then no mark has followed

        # A rank takes a checkpoint for the best only if it sees its folder. Shards create that folder too late.
        if trainer.is_fsdp_enabled:
            checkpoint = marks.checkpoint_of(Path(trainer.args.output_dir), trainer.state.global_step)
            checkpoint.mkdir(parents=True, exist_ok=True)

        with internals.collect_rotations(trainer, self._deletions):
            return save(*args, **kwargs)

    def rotate(self) -> None:
        while self._deletions:
            self._deletions.pop()()
