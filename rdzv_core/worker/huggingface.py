"""A callback for the ``Trainer`` of Hugging Face Transformers."""

from __future__ import annotations

from contextlib import suppress
from typing import Any

from transformers import TrainerCallback

from rdzv_core import worker
from rdzv_core.worker.training import PAUSE, Training

__all__ = ["RendezvousCallback"]


class RendezvousCallback(TrainerCallback):  # type: ignore[misc] # Transformers has no types here
    """Reports each step to the launcher, and lets the trainer save a checkpoint after a notice.

    Args:
        pause: Seconds for a checkpoint, a batch of an evaluation, or the start of an epoch.
        notice_every: Steps between two checks for a notice; 0 ignores notices. A check is an all-reduce of one number.
    """

    def __init__(self, *, pause: float = PAUSE, notice_every: int = 1) -> None:
        self._training = Training(pause, notice_every)
        self._saves_for_notice = False
        self._hook: Any = None

    def on_step_begin(self, args: Any, *_: Any, model: Any, **__: Any) -> None:
        """Time the first forward pass of the step. The trainer has no event for its end."""
        with suppress(RuntimeError):  # TorchScript takes no hooks
            self._hook = self._hook or model.register_forward_hook(self._training.forward.stop)
        self._training.forward.start(args.device)

    def on_step_end(self, args: Any, state: Any, control: Any, **_: Any) -> None:
        """Report the step. After a notice, ask for a checkpoint."""
        self._training.step(state.global_step)
        self._saves_for_notice = self._training.must_save(state.global_step, args.device)
        if self._saves_for_notice:
            control.should_save, control.should_evaluate = True, False  # an evaluation would come first
        if control.should_save or control.should_evaluate:
            self._training.pause()

    def on_save(self, *_: Any, **__: Any) -> None:
        """After a notice, wait for the restart."""
        if self._saves_for_notice:
            worker.saved(wait=True)

    def on_train_end(self, *_: Any, **__: Any) -> None:
        """Stop counting the time."""
        self._training.end()
        if self._hook is not None:
            self._hook.remove()
            self._hook = None

    def _pause(self, *_: Any, **__: Any) -> None:
        self._training.pause()

    on_prediction_step = on_epoch_end = _pause
