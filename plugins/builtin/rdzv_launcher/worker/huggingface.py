"""A callback for the ``Trainer`` of Hugging Face Transformers."""

from __future__ import annotations

import math
import sys
import warnings
from contextlib import suppress
from dataclasses import replace
from traceback import walk_stack
from typing import Any

from transformers import Trainer, TrainerCallback

from rdzv_launcher import worker
from rdzv_launcher.worker.resuming import Change, Feed, announce, length
from rdzv_launcher.worker.training import PAUSE, Training

__all__ = ["RendezvousCallback"]

_ENTRY = "RendezvousCallback"
"""Our entry in ``stateful_callbacks`` of the trainer's state. A trainer without this callback ignores it."""


class RendezvousCallback(TrainerCallback):  # type: ignore[misc] # Transformers has no types here
    """Reports each step to the launcher, and lets the trainer save a checkpoint after a notice.

    It warns if a resume changes the global batch or the place in the data.

    Args:
        pause: Seconds for a checkpoint, a batch of an evaluation, the start of an epoch, or the first steps.
        notice_every: Steps between two checks for a notice; 0 for none. A check is two all-reduces of one number.
    """

    def __init__(self, *, pause: float = PAUSE, notice_every: int = 1) -> None:
        self._training = Training(pause, notice_every)
        self._saves_for_notice = self._has_saved = False
        self._hook: Any = None
        self._arguments = {"pause": pause, "notice_every": notice_every}

    def on_train_begin(self, args: Any, state: Any, *_: Any, train_dataloader: Any = None, **__: Any) -> None:
        """Make this callback known to those of the other workers. Compare the training with its checkpoint."""
        self._training.prepare()
        trainer, entries = _calling_trainer(), getattr(state, "stateful_callbacks", None)
        if trainer is None or not isinstance(entries, dict):
            return
        entry = entries.get(_ENTRY)
        before = Feed.read(entry.get("feed") if isinstance(entry, dict) else None)
        samples = length(train_dataloader) and length(getattr(train_dataloader, "dataset", None))
        steps = math.ceil(length(train_dataloader) / args.gradient_accumulation_steps)
        now = Feed(batch=_global_batch(trainer), samples=samples, steps=steps, left_out=before.left_out)
        if state.global_step:
            change = _compare(trainer, length(train_dataloader), before, now)
            if change.left_out:
                now = replace(now, left_out={**now.left_out, f"step {change.step}": change.left_out})
            announce(change, now.left_out)
        # With restore_callback_states_from_checkpoint, the trainer builds the callback anew from "args".
        entries[_ENTRY] = {"args": self._arguments, "attributes": {}, "feed": now.stored()}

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
        trainer = _calling_trainer()  # a callback can neither end an evaluation nor ask for a checkpoint in it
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


def _calling_trainer() -> Any:
    """A callback is not given the trainer."""
    callers = (frame.f_locals.get("self") for frame, _ in walk_stack(sys._getframe()))
    return next((caller for caller in callers if isinstance(caller, Trainer)), None)


def _global_batch(trainer: Any) -> int:
    args = trainer.args
    of_one_worker = int((trainer.state.train_batch_size or args.train_batch_size) * args.gradient_accumulation_steps)
    if getattr(trainer.accelerator, "split_batches", False):
        return of_one_worker
    if hasattr(trainer, "get_total_train_batch_size"):  # it knows which workers share their samples
        return int(trainer.get_total_train_batch_size(args))
    return of_one_worker * int(args.world_size)


def _compare(trainer: Any, batches: int, before: Feed, now: Feed) -> Change:
    """Work out where the trainer goes on. ``batches`` is the length of its loader; 0 if that has none."""
    args, state = trainer.args, trainer.state
    change = Change(step=state.global_step, batch_before=before.batch, batch=now.batch)
    may_seek_itself = args.ignore_data_skip and not (now.samples and type(trainer) is Trainer)
    has_other_data = before.batch and before.samples != now.samples
    keeps_batch = before.batch == now.batch and not args.ignore_data_skip
    if may_seek_itself or has_other_data or (keeps_batch and before.steps in (0, now.steps)):
        return change
    unreached = 0
    if now.samples and state.epoch:
        batches *= getattr(trainer, "get_sp_size", lambda: 1)()
        epochs, steps = divmod(state.global_step, math.ceil(batches / args.gradient_accumulation_steps))
        skipped = round(steps * args.gradient_accumulation_steps / batches * now.samples)
        if args.ignore_data_skip:  # the epoch begins again, and the steps are used up before the data
            skipped, unreached = 0, skipped
        done, goes_on_at = round(state.epoch * now.samples), epochs * now.samples + skipped
    elif before.batch and not batches:
        done, goes_on_at = state.global_step * before.batch, state.global_step * now.batch
    else:
        return change
    if state.global_step >= state.max_steps:
        total = round(args.num_train_epochs * now.samples) if args.max_steps <= 0 else done
        why = f"The checkpoint was saved after {done:,} of {total:,} samples, but the trainer ends at once."
        return replace(change, left_out=total - done, why=why) if total > done else Change(step=change.step)
    is_near = abs(goes_on_at - done) < now.batch  # the last batch of an epoch may be filled up
    if is_near and (keeps_batch or not before.batch):
        return change
    how = " (ignore_data_skip), with as many steps left as before" if args.ignore_data_skip else ""
    why = f"The checkpoint was saved after {done:,} samples, but the trainer continues after {goes_on_at:,}{how}."
    return replace(change, repeated=max(0, done - goes_on_at), left_out=max(0, goes_on_at - done) + unreached, why=why)
