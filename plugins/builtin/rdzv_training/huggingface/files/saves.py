"""Extends the trainer's save over the ``on_save`` of the other callbacks, until the checkpoint has its mark.

Otherwise ``save_total_limit`` could delete the only complete checkpoint while other ranks and callbacks still write.
"""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path
from typing import Any

from rdzv_training.folders import lookups
from rdzv_training.huggingface.files import marks
from rdzv_training.huggingface.resume import internals
from rdzv_training.state.generators import read_generators


def watch(trainer: Any) -> None:
    """Hold back the deletions of each save, until :func:`rotate` is called."""
    internals.wrap(trainer, internals.SAVE_CHECKPOINT, _Saves(trainer))


def update_generators(trainer: Any, checkpoint: Path) -> None:
    """Save this rank's random generators again if a callback has drawn since the save, as when it samples a text."""
    saves = _find(trainer)
    if saves is None or saves.generators is None or not lookups.is_folder(checkpoint):
        return
    if saves.generators != read_generators(trainer.args.device):
        getattr(trainer, internals.SAVE_GENERATORS)(str(checkpoint))


def rotate(trainer: Any) -> None:
    """Make the deletions that the last save has asked for."""
    saves = _find(trainer)
    while saves is not None and saves.deletions:
        saves.deletions.pop()()


def undo(trainer: Any) -> None:
    """Make the deletions that are still due, and undo :func:`watch`."""
    rotate(trainer)
    internals.unwrap(trainer, internals.SAVE_CHECKPOINT)


class _Saves:
    """Wraps the saves of one training."""

    def __init__(self, trainer: Any) -> None:
        self._trainer = trainer
        self.deletions: list[Callable[[], None]] = []
        self.generators: str | None = None
        """As they were after the last save."""

    def __call__(self, save: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        trainer = self._trainer
        rotate(trainer)  # the script may have called this method itself, and then no mark has followed

        # A rank takes a checkpoint for the best only if it sees its folder. Shards create that folder too late.
        if trainer.is_fsdp_enabled:
            checkpoint = marks.checkpoint_of(Path(trainer.args.output_dir), trainer.state.global_step)
            checkpoint.mkdir(parents=True, exist_ok=True)

        with internals.collect_rotations(trainer, self.deletions):
            result = save(*args, **kwargs)
        self.generators = read_generators(trainer.args.device)
        return result


def _find(trainer: Any) -> _Saves | None:
    wrapper = internals.find_wrapper(trainer, internals.SAVE_CHECKPOINT)
    return wrapper if isinstance(wrapper, _Saves) else None
