"""A callback for Lightning's ``Trainer``."""

from __future__ import annotations

import os
import sys
from importlib.util import find_spec
from typing import Any

from rdzv_core import worker
from rdzv_core.worker.training import PAUSE, Training

# Lightning comes under two names, and each wants callbacks of its own class.
if "lightning" not in sys.modules and ("pytorch_lightning" in sys.modules or not find_spec("lightning")):
    from pytorch_lightning import Callback
else:
    from lightning.pytorch import Callback

__all__ = ["RendezvousCallback"]


class RendezvousCallback(Callback):  # type: ignore[misc] # Lightning has no types here
    """Reports each step to the launcher, and saves a checkpoint after a notice.

    Args:
        checkpoint: The file to save to after a notice. None ignores notices.
        pause: Seconds for a checkpoint, a batch of a validation, or the start of an epoch.
        notice_every: Steps between two checks for a notice. A check is an all-reduce of one number.
    """

    def __init__(
        self, checkpoint: str | os.PathLike[str] | None = None, *, pause: float = PAUSE, notice_every: int = 1
    ) -> None:
        self._checkpoint = checkpoint
        self._training = Training(pause, notice_every if checkpoint else 0)
        self._step_before = 0

    def on_train_batch_start(self, trainer: Any, *_: Any) -> None:
        """Begin to time the forward pass. Remember the step: with gradient accumulation, not every batch ends one."""
        self._step_before = trainer.global_step
        self._training.forward.start(trainer.strategy.root_device)

    def on_before_backward(self, *_: Any) -> None:
        """The forward pass is over."""
        self._training.forward.stop()

    def on_train_batch_end(self, trainer: Any, *_: Any) -> None:
        """Report the step. After a notice, save and wait for the restart."""
        step = trainer.global_step
        self._training.step(step)
        if step > self._step_before and self._training.must_save(step, trainer.strategy.root_device):
            trainer.save_checkpoint(self._checkpoint)
            trainer.strategy.checkpoint_io.teardown()  # waits for a checkpoint that is written in the background
            worker.saved(wait=True)

    def on_train_end(self, *_: Any) -> None:
        """Stop counting the time."""
        self._training.end()

    def _pause(self, *_: Any, **__: Any) -> None:
        self._training.pause()

    on_save_checkpoint = on_validation_start = on_validation_batch_end = on_train_epoch_end = _pause
