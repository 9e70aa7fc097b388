"""A callback for the ``Trainer`` of Hugging Face Transformers."""

from __future__ import annotations

import sys
import warnings
from contextlib import suppress
from traceback import walk_stack
from typing import Any

from transformers import Trainer, TrainerCallback

from rdzv_core import worker
from rdzv_core.worker.training import PAUSE, Training

__all__ = ["RendezvousCallback"]


class RendezvousCallback(TrainerCallback):  # type: ignore[misc] # Transformers has no types here
    """Reports each step to the launcher, and lets the trainer save a checkpoint after a notice.

    Args:
        pause: Seconds for a checkpoint, a batch of an evaluation, the start of an epoch, or the first steps.
        notice_every: Steps between two checks for a notice; 0 for none. A check is two all-reduces of one number.
    """

    def __init__(self, *, pause: float = PAUSE, notice_every: int = 1) -> None:
        self._training = Training(pause, notice_every)
        self._saves_for_notice = self._has_saved = False
        self._hook: Any = None

    def on_train_begin(self, *_: Any, **__: Any) -> None:
        """Make this callback known to those of the other workers."""
        self._training.prepare()

    def on_step_begin(self, args: Any, state: Any, *_: Any, model: Any, **__: Any) -> None:
        """Time the first forward pass of the step. The trainer has no event for its end."""
        self._wait_if_saved()
        with suppress(RuntimeError):  # TorchScript takes no hooks
            self._hook = self._hook or model.register_forward_hook(self._training.forward.stop)
        self._training.begin_forward(state.global_step, args.device)

    def on_step_end(self, args: Any, state: Any, control: Any, **_: Any) -> None:
        """Report the step. After a notice, ask for a checkpoint."""
        self._training.step(state.global_step)
        self._saves_for_notice = self._training.must_save(state.global_step, args.device)
        if self._saves_for_notice:
            control.should_save, control.should_evaluate = True, False  # an evaluation would come first
        if control.should_save or control.should_evaluate:
            self._training.pause()

    def on_prediction_step(self, args: Any, state: Any, control: Any, **_: Any) -> None:
        """After a notice, save now: the evaluation may take longer than the notice."""
        self._training.pause()
        if not self._training.must_save_in_evaluation(args.device):
            return
        # A callback can neither end an evaluation nor ask for a checkpoint in it, and is not given the trainer.
        callers = (frame.f_locals.get("self") for frame, _ in walk_stack(sys._getframe()))
        trainer: Any = next((caller for caller in callers if isinstance(caller, Trainer)), None)
        if not hasattr(trainer, "_save_checkpoint"):
            warnings.warn("This Trainer cannot save during an evaluation. It saves after its next step.", stacklevel=1)
            return
        trainer._save_checkpoint(trainer.model_wrapped, None)
        trainer.callback_handler.on_save(args, state, control)
        worker.saved(wait=True)

    def on_save(self, *_: Any, **__: Any) -> None:
        """After a notice, wait for the restart at the next event: later callbacks may add to the checkpoint."""
        self._has_saved = self._saves_for_notice

    def on_epoch_end(self, *_: Any, **__: Any) -> None:
        """Announce a pause: an evaluation or a checkpoint may follow."""
        self._wait_if_saved()
        self._training.pause()

    def on_train_end(self, *_: Any, **__: Any) -> None:
        """Stop counting the time."""
        self._training.end()
        if self._hook is not None:
            self._hook.remove()
            self._hook = None

    def _wait_if_saved(self) -> None:
        if self._has_saved:
            self._has_saved = False
            worker.saved(wait=True)
