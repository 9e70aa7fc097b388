"""A callback for Lightning's ``Trainer``."""

from __future__ import annotations

import os
import sys
import warnings
from collections.abc import Callable
from dataclasses import replace
from functools import partial
from importlib.util import find_spec
from typing import Any

from rdzv_launcher import worker
from rdzv_launcher.worker.resuming import Change, Feed, announce, length
from rdzv_launcher.worker.sigterm import withhold_from_handler
from rdzv_launcher.worker.training import PAUSE, Training, begins_each_epoch_anew

# Lightning comes under two names, and each wants callbacks of its own class.
if "lightning" not in sys.modules and ("pytorch_lightning" in sys.modules or not find_spec("lightning")):
    from pytorch_lightning import Callback
else:
    from lightning.pytorch import Callback

__all__ = ["RendezvousCallback"]

_ENTRY = "rdzv_core"
"""Our key in a checkpoint. Lightning would ask each later script for a callback whose state it has stored itself."""


class RendezvousCallback(Callback):  # type: ignore[misc] # Lightning has no types here
    """Reports each step to the launcher, and saves a checkpoint after a notice.

    It warns if a resume changes the global batch or the place in the data.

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
        self._data = _Data()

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

    def on_save_checkpoint(self, _trainer: Any, _module: Any, checkpoint: dict[str, Any]) -> None:
        """Store the global batch and the place in the data."""
        self._training.pause()
        checkpoint[_ENTRY] = self._data.feed.stored()

    def on_load_checkpoint(self, trainer: Any, _module: Any, checkpoint: dict[str, Any]) -> None:
        """Read them. They are compared before the first batch, when Lightning has chosen where it goes on."""
        if trainer.state.fn == "fit":
            self._data.load(Feed.read(checkpoint.get(_ENTRY)))

    def on_train_batch_start(self, trainer: Any, *_: Any) -> None:
        """Begin to time the forward pass. Remember the step: with gradient accumulation, not every batch ends one."""
        self._data.begin_batch(trainer)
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

    def on_train_epoch_end(self, trainer: Any, *_: Any) -> None:
        """Announce a pause: a checkpoint may follow."""
        self._data.end_epoch(trainer)
        self._training.pause()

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

    on_validation_start = _pause


class _Data:
    """Follows the place in the data. Lightning restores its count of batches, but not the loader that gives them."""

    def __init__(self) -> None:
        self.feed = Feed()
        self._is_resuming = False
        self._epoch: int | None = None
        """The epoch that the next two values are for."""
        self._batch = 0
        """Samples in one batch, over all workers; 0 if the loader does not say."""
        self._taken = 0
        """Samples that the loader has given."""

    def load(self, feed: Feed) -> None:
        self.feed, self._is_resuming, self._epoch = feed, True, None

    def begin_batch(self, trainer: Any) -> None:
        if trainer.current_epoch != self._epoch:
            counted = trainer.fit_loop.epoch_loop.batch_progress.current.completed
            self._begin(trainer, max(1, trainer.num_training_batches - counted), counted)
        self._taken += self._batch
        is_last = trainer.is_last_batch
        self.feed = replace(self.feed, place=self.feed.samples if is_last else max(self.feed.place, self._taken))

    def end_epoch(self, trainer: Any) -> None:
        if self._is_resuming and self.feed.epoch == trainer.current_epoch and self.feed.place < self.feed.samples:
            self._begin(trainer, 0, trainer.num_training_batches)  # with more workers, the count may be full already
        self.feed = replace(self.feed, place=self.feed.samples)

    def _begin(self, trainer: Any, batches: int, counted: int) -> None:
        """The trainer takes so many more ``batches`` in this epoch, and has ``counted`` so many as done."""
        loader, before = trainer.train_dataloader, self.feed
        workers = (trainer.distributed_sampler_kwargs or {}).get("num_replicas", trainer.world_size)
        sizes = (getattr(one, "batch_size", None) for one in (loader, getattr(loader, "batch_sampler", None)))
        self._batch = int(workers * next((size for size in sizes if isinstance(size, int)), 0))
        self._epoch, self._taken = trainer.current_epoch, 0
        samples = 0
        if begins_each_epoch_anew(loader, workers):
            samples = int(min(length(loader.dataset), trainer.num_training_batches * self._batch))
        batch = self._batch * int(trainer.accumulate_grad_batches)
        self.feed = Feed(batch=batch, samples=samples, epoch=trainer.current_epoch, left_out=before.left_out)
        if self._is_resuming:
            self._is_resuming = False
            self._compare(trainer, before, batches, counted)

    def _compare(self, trainer: Any, before: Feed, batches: int, counted: int) -> None:
        now = self.feed
        change = Change(step=trainer.global_step, batch_before=before.batch, batch=now.batch)
        if before.epoch != now.epoch and any(hasattr(one, "get_accumulate_grad_batches") for one in trainer.callbacks):
            change = replace(change, batch_before=0)  # the batch follows a schedule
        done = before.place if before.epoch == now.epoch else 0
        if not before.samples:
            done = counted * self._batch
        if now.samples and (done or counted):
            done, coming = min(done, now.samples), min(batches * self._batch, now.samples)
            why = (
                f"The checkpoint was saved after {done:,} of the {now.samples:,} samples of epoch {now.epoch}, but the "
                f"loader begins at the first one, and the trainer ends the epoch after {coming:,}."
            )
            change = replace(change, repeated=min(done, coming), left_out=now.samples - max(done, coming), why=why)
            self.feed = replace(now, place=done, left_out={**now.left_out, f"epoch {now.epoch}": change.left_out})
        announce(change, self.feed.left_out)
