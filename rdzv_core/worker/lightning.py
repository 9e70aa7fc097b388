"""A callback for Lightning's ``Trainer``."""

from __future__ import annotations

import os
import sys
import warnings
from collections.abc import Callable
from functools import partial
from importlib.util import find_spec
from typing import Any

from rdzv_core import worker
from rdzv_core.worker.sigterm import withhold_from_handler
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
        checkpoint: The file to save to after a notice; no other callback may use its name. None ignores notices.
        pause: Seconds for a checkpoint, a batch of a validation, the start of an epoch, or the first steps.
        notice_every: Steps between two checks for a notice. A check is two all-reduces of one number.
    """

    def __init__(
        self, checkpoint: str | os.PathLike[str] | None = None, *, pause: float = PAUSE, notice_every: int = 1
    ) -> None:
        self._checkpoint = checkpoint
        self._training = Training(pause, notice_every)
        self._step_before = 0

    def setup(self, trainer: Any, *_: Any, **__: Any) -> None:
        """Announce a pause before each checkpoint. Lightning has no event for one with ``save_weights_only``."""
        self._training.prepare()
        if getattr(trainer.save_checkpoint, "func", None) != self._after_pause:
            trainer.save_checkpoint = partial(self._after_pause, trainer.save_checkpoint)

    def on_train_start(self, trainer: Any, *_: Any) -> None:
        """Take over a SIGTERM that is a notice. Warn if another callback needs the name of our file."""
        if not self._checkpoint:
            return
        withhold_from_handler()
        for saver in trainer.checkpoint_callbacks:
            if getattr(saver, "save_last", None) and getattr(saver, "dirpath", None):
                last = os.path.join(saver.dirpath, saver.CHECKPOINT_NAME_LAST + saver.FILE_EXTENSION)
                if os.path.realpath(last) == os.path.realpath(self._checkpoint):
                    warnings.warn(
                        f"RendezvousCallback and save_last both write {last}, so it may stay at an old step. "
                        "Give RendezvousCallback another file, and resume from the newest checkpoint.",
                        stacklevel=1,
                    )

    def on_train_batch_start(self, trainer: Any, *_: Any) -> None:
        """Begin to time the forward pass. Remember the step: with gradient accumulation, not every batch ends one."""
        self._step_before = trainer.global_step
        self._training.begin_forward(trainer.global_step, trainer.strategy.root_device)

    def on_before_backward(self, *_: Any) -> None:
        """The forward pass is over."""
        self._training.forward.stop()

    def on_train_batch_end(self, trainer: Any, *_: Any) -> None:
        """Report the step. After a notice, save and wait for the restart."""
        step, device = trainer.global_step, trainer.strategy.root_device
        self._training.step(step)
        if self._checkpoint and step > self._step_before and self._training.must_save(step, device):
            self._save(trainer)

    def on_validation_batch_end(self, trainer: Any, *_: Any, **__: Any) -> None:
        """After a notice, save now: the validation may take longer than the notice."""
        self._check_validation(trainer, is_last=trainer.fit_loop.epoch_loop.val_loop.batch_progress.is_last_batch)

    def on_validation_epoch_end(self, trainer: Any, *_: Any) -> None:
        """End the checks, if the last batch was not known as such."""
        self._check_validation(trainer, is_last=True)

    def on_train_end(self, *_: Any) -> None:
        """Stop counting the time."""
        self._training.end()

    def _check_validation(self, trainer: Any, *, is_last: bool) -> None:
        self._training.pause()
        if self._checkpoint and self._training.must_save_in_evaluation(trainer.strategy.root_device, is_last=is_last):
            self._save(trainer)

    def _save(self, trainer: Any) -> None:
        trainer.save_checkpoint(self._checkpoint)
        trainer.strategy.checkpoint_io.teardown()  # waits for a checkpoint that is written in the background
        worker.saved(wait=True)

    def _after_pause(self, save: Callable[..., None], *args: Any, **kwargs: Any) -> None:
        self._training.pause()
        save(*args, **kwargs)

    def _pause(self, *_: Any, **__: Any) -> None:
        self._training.pause()

    on_save_checkpoint = on_validation_start = on_train_epoch_end = _pause
