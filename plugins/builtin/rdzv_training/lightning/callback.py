"""A callback for Lightning's ``Trainer``."""

from __future__ import annotations

import os
import sys
import warnings
from collections.abc import Callable
from contextlib import suppress
from dataclasses import replace
from functools import partial
from typing import Any

from rdzv_launcher.for_training import withhold_from_handler
from rdzv_training.lightning.resume import averages, private
from rdzv_training.lightning.resume.packages import choose_package
from rdzv_training.lightning.resume.repairs import Repairs
from rdzv_training.state.loaders import length
from rdzv_training.trainers.default_store import find_store
from rdzv_training.trainers.resuming import Change, Feed, announce, is_before, warn, warn_of_owed_evaluation
from rdzv_training.trainers.training import (
    MOST_POSTPONEMENTS,
    PAUSE,
    Answer,
    Training,
    begins_each_epoch_anew,
    is_stream,
)

if choose_package() == "pytorch_lightning":
    from pytorch_lightning import Callback
    from pytorch_lightning.utilities import CombinedLoader
else:
    from lightning.pytorch import Callback
    from lightning.pytorch.utilities import CombinedLoader

__all__ = ["RendezvousCallback"]

_ENTRY = "rdzv_core"
"""Our key in a checkpoint. Lightning would ask each later script for a callback whose state it has stored itself."""
_RESUME = "resume"
"""The key, within ours, of what the repairs store."""


class RendezvousCallback(Callback):  # type: ignore[misc] # Lightning has no types here
    """Makes a resume exact, reports each step to the launcher, and saves a checkpoint after a notice.

    It warns if a resume changes the global batch, or cannot keep the data loader position.

    Args:
        checkpoint: The file to save to after a notice; no other callback may use its name. None ignores notices.
        pause: Seconds for a checkpoint, a batch of a validation, the start of an epoch, or the first steps.
        notice_every: Steps between two checks for a notice. A check is two small all-reduces.
    """

    # Defaults of the class, because a pickle of an earlier release lacks them.
    _postponements = 0
    """In how many steps in a row the check for a notice was postponed."""
    _has_saved = False
    """All workers have saved for a notice, and wait before the next batch."""
    _is_save_outdated = False
    """This worker has validated since that save."""
    _repairs: Repairs | None = None
    """Those of the latest ``fit()``; None if Lightning resumes by itself."""

    def __init__(
        self, checkpoint: str | os.PathLike[str] | None = None, *, pause: float = PAUSE, notice_every: int = 1
    ) -> None:
        self._checkpoint = checkpoint
        self._training = Training(pause, notice_every)
        self._step_before = 0
        """The trainer's step at the start of the last batch."""
        self._data = _Data()

    def __getstate__(self) -> dict[str, Any]:
        return vars(self) | {"_repairs": None}  # they hold the trainer, and torch's store

    def setup(self, trainer: Any, *_: Any, **__: Any) -> None:
        """Prepare for a new loop, and wrap ``trainer.save_checkpoint`` so that the launcher allows time for each save.

        A hook would not do: Lightning has no event for a checkpoint with ``save_weights_only``.
        """
        _move_to_end(trainer, self)
        self._training.prepare()
        self._step_before = -1
        self._has_saved = False
        if trainer.state.fn == "fit":
            self._repairs = _prepare_repairs(trainer)

        is_wrapped = getattr(trainer.save_checkpoint, "func", None) == self._after_pause  # by an earlier setup()
        if not is_wrapped:
            trainer.save_checkpoint = partial(self._after_pause, trainer.save_checkpoint)

    def on_fit_start(self, trainer: Any, *_: Any) -> None:
        """Begin the repairs, if all workers make them. Any other worker would save at other places, and hang."""
        self._training.count_callbacks()
        can_repair = trainer.world_size == 1 or self._training.can_all_repair  # other ranks may have other work
        if self._repairs is not None and can_repair:
            self._repairs.begin()

    def on_train_start(self, trainer: Any, *_: Any) -> None:
        """Take over a SIGTERM that is a notice. Warn of an old Lightning, and of a clash over our file's name."""
        _warn_of_old_version()
        if self._checkpoint:  # without a file, this callback ignores notices
            withhold_from_handler()
            _warn_of_shared_file(trainer, self._checkpoint)

    def on_save_checkpoint(self, _trainer: Any, _module: Any, checkpoint: dict[str, Any]) -> None:
        """Store the global batch, the place in the data, and all else that an exact resume needs."""
        self._training.pause()
        checkpoint[_ENTRY] = self._data.feed.stored()
        if self._repairs is not None:
            checkpoint[_ENTRY][_RESUME] = self._repairs.make_entry()

    def on_load_checkpoint(self, trainer: Any, _module: Any, checkpoint: dict[str, Any]) -> None:
        """Read what the checkpoint has stored.

        Its global batch and its place in the data are compared with this training before the first batch.
        """
        if trainer.state.fn != "fit":
            return  # a validation or a test resumes no training
        entry = checkpoint.get(_ENTRY, {})
        self._data.load(Feed.read(entry))

        # Release 0.1.15 wrote the key "unfinished" when it saved at a notice.
        if "unfinished" in entry:
            # All workers must resume at the same place, and one without RendezvousCallback makes no repair.
            self._training.count_callbacks()
            if self._training.do_all_have_callback:
                # It saved a little later, or inside a validation. Lightning would end that epoch without its metrics.
                with suppress(KeyError):
                    private.mark_as_end_of_batch(checkpoint)
            if entry["unfinished"].get("owes_validation"):
                warn_of_owed_evaluation(checkpoint["global_step"])

        if self._repairs is not None:
            self._repairs.load(checkpoint, entry.get(_RESUME, {}), self._data.feed)

    def on_train_batch_start(
        self, trainer: Any, _module: Any = None, _batch: Any = None, batch_idx: int = 0, *_: Any
    ) -> None:
        """Follow the place in the data, and begin to time the forward pass of a step.

        After a save for a notice, it first waits until the launcher ends this process.
        """
        if self._has_saved:
            self._has_saved = False  # the wait returns if no restart comes, and the training then goes on
            self._wait_unless_outdated(trainer)

        skipped_batch_count = None
        if self._repairs is not None:
            self._repairs.note_batch()
            skipped_batch_count = self._repairs.skipped_batch_count
        self._data.begin_batch(trainer, batch_idx, skipped_batch_count)

        begins_step = trainer.global_step != self._step_before  # with gradient accumulation, not every batch does
        self._step_before = trainer.global_step
        if begins_step:
            self._training.begin_forward(trainer.global_step, trainer.strategy.root_device)

    def on_before_backward(self, *_: Any) -> None:
        """The forward pass is over."""
        self._training.forward.stop()

    def on_train_batch_end(self, trainer: Any, *_: Any) -> None:
        """Report the step to the launcher, and save if any worker has seen a notice of a preemption or a restart.

        A validation or an epoch's end that is due puts the save off, for at most ``MOST_POSTPONEMENTS`` steps in a row.
        """
        step = trainer.global_step
        ends_step = step > self._step_before  # with gradient accumulation, not every batch does
        self._training.step(step if ends_step else None)
        if not self._checkpoint or not ends_step:
            return
        self._training.listen()

        # Do not save if a validation or the end of the epoch follows this step. A trainer that resumes from such a
        # checkpoint begins with its next batch, and would omit them.
        may_postpone = self._postponements < MOST_POSTPONEMENTS
        is_busy = may_postpone and _is_validation_or_end_due(trainer)

        answer = self._training.check(step, trainer.strategy.root_device, is_busy=is_busy)
        if answer is Answer.GO_ON:
            self._postponements = 0
            return
        if answer is not Answer.SAVE:
            self._postponements += 1
            return

        self._training.begin_save(trainer.strategy.root_device, may_become_outdated=_may_save_become_outdated(trainer))
        if self._repairs is None:
            self._save(trainer)
        else:
            self._repairs.save_when_settled(partial(self._save, trainer))

    def on_validation_start(self, *_: Any, **__: Any) -> None:
        """Announce a pause. If this validation was not foreseen, save again after the next step."""
        self._training.evaluate()
        self._is_save_outdated = True
        if self._repairs is not None:
            self._repairs.note_validation()

    def on_validation_batch_end(self, *_: Any, **__: Any) -> None:
        """Announce a pause for the next batch."""
        self._training.evaluate()

    def on_train_epoch_end(self, trainer: Any, *_: Any) -> None:
        """Announce a pause: a checkpoint may follow."""
        self._data.end_epoch(trainer)
        self._training.pause()

    def on_train_end(self, *_: Any, **__: Any) -> None:
        """Stop counting the time."""
        self._training.end()

    def teardown(self, *_: Any, **__: Any) -> None:
        """End the repairs."""
        if self._repairs is not None:
            self._repairs.end()

    on_exception = teardown  # Lightning calls only one of the two

    def _save(self, trainer: Any) -> None:
        trainer.save_checkpoint(self._checkpoint)
        trainer.strategy.checkpoint_io.teardown()  # waits for a checkpoint that is written in the background

        # Wait only before the next batch: other callbacks and the module may still have hooks to run for this one.
        self._has_saved = True
        self._is_save_outdated = False

    def _wait_unless_outdated(self, trainer: Any) -> None:
        """After a save for a notice, wait for the restart, unless the checkpoint is already out of date.

        It is if any worker has validated since the save. All then train on, and save again after the next step.
        """
        # If every step validates, no later checkpoint is better.
        if self._postponements < MOST_POSTPONEMENTS:
            answer = self._training.confirm_save(trainer.strategy.root_device, was_busy=self._is_save_outdated)
            if answer is not Answer.SAVE:  # here, SAVE says that the checkpoint is still good
                self._postponements += 1
                return
        self._training.await_restart()

    def _after_pause(self, save: Callable[..., None], *args: Any, **kwargs: Any) -> None:
        self._training.pause()
        save(*args, **kwargs)


def _move_to_end(trainer: Any, callback: RendezvousCallback) -> None:
    """Put the callback where Lightning would if the script had listed it last, which is before those that save.

    It must see what the other callbacks have done after a step, such as stopping the training.
    """
    others = [other for other in trainer.callbacks if other is not callback]
    if len(others) == len(trainer.callbacks):  # a callback of the script passes the hooks on to ours
        return

    index = len(others)
    while index > 0 and others[index - 1] in trainer.checkpoint_callbacks:
        index -= 1
    trainer.callbacks = [*others[:index], callback, *others[index:]]  # Lightning is iterating over the old list


def _prepare_repairs(trainer: Any) -> Repairs | None:
    """Return the repairs for a ``fit()``; None if this Lightning has changed a private part that they need."""
    missing = private.find_missing_name(trainer, CombinedLoader([]))
    if missing is None:
        return Repairs(trainer, find_store())

    warn(
        f"This version of Lightning has no {missing}, so it resumes without our repairs, and a restart may change the "
        "model. Upgrade rdzv-core, or use a version of Lightning that docs/trainers.md names."
    )
    return None


def _is_validation_or_end_due(trainer: Any) -> bool:
    """Whether a validation, or the end of the epoch or of the training, follows this step."""
    if trainer.is_last_batch or trainer.should_stop:
        return True
    if 0 <= trainer.max_steps <= trainer.global_step:  # -1 stands for no limit
        return True

    interval = trainer.val_check_batch
    if not trainer.enable_validation:
        return False
    if not isinstance(interval, int):  # the trainer validates by time and not by batches, which cannot be foreseen
        return False
    if trainer.check_val_every_n_epoch is None:  # the interval then counts the batches of all epochs
        batches_of_all_epochs = trainer.global_step * trainer.accumulate_grad_batches
        return bool(batches_of_all_epochs % interval == 0)

    return private.count_batches_of_epoch(trainer) % interval == 0


def _may_save_become_outdated(trainer: Any) -> bool:
    """Whether a validation or the end of the epoch may follow this step unforeseen. A save now would miss it."""
    if is_stream(trainer.train_dataloader):
        return True
    if not trainer.enable_validation:
        return False
    if not isinstance(trainer.val_check_batch, int):  # the trainer validates by time
        return True

    # The batches of all epochs are only estimated from the step. A short last step, or a second optimizer, shifts them.
    return trainer.check_val_every_n_epoch is None


def _warn_of_shared_file(trainer: Any, checkpoint: str | os.PathLike[str]) -> None:
    """Warn if a ``ModelCheckpoint`` with ``save_last`` writes the same file as ``RendezvousCallback``."""
    for saver in trainer.checkpoint_callbacks:
        writes_last_file = getattr(saver, "save_last", None) and getattr(saver, "dirpath", None)
        if not writes_last_file:
            continue

        last = os.path.join(saver.dirpath, saver.CHECKPOINT_NAME_LAST + saver.FILE_EXTENSION)
        if os.path.realpath(last) == os.path.realpath(os.path.expanduser(checkpoint)):
            warnings.warn(
                f"RendezvousCallback and save_last both write {last}, so it may stay at an old step. "
                "Give RendezvousCallback another file, and resume from the newest checkpoint.",
                stacklevel=1,
            )


def _warn_of_old_version() -> None:
    package = Callback.__module__.partition(".")[0]
    version = sys.modules[package].__version__
    if is_before(version, 2, 5):  # these resume an epoch one batch off
        warn(
            f"A correct resume needs Lightning 2.5 or later, and this is {version}. After a restart within an epoch, "
            "it may omit that epoch's validation and scheduler step. See docs/trainers.md."
        )


class _Data:
    """Follows the place in the data, to warn of a resume that repeats samples or leaves some out."""

    def __init__(self) -> None:
        self.feed = Feed()
        """What each checkpoint stores: the global batch, the epoch's samples, and how many of them are done."""
        self._is_resuming = False
        self._epoch: int | None = None
        """The epoch that the next two values are for."""
        self._batch = 0
        """Samples in one batch, over all workers; 0 if the loader does not say."""
        self._taken = 0
        """Samples that the loader has given."""

    def load(self, feed: Feed) -> None:
        """Take the feed of a checkpoint. The next batch, or the end of the epoch, is compared with it."""
        self.feed = feed
        self._is_resuming = True
        self._epoch = None

    def begin_batch(self, trainer: Any, batch_index: int, skipped_count: int | None) -> None:
        """Count the samples of the batch that begins, and update how many samples of this epoch are done.

        ``skipped_count`` is how many batches the repairs have skipped at a resume; None if the loader begins anew.
        """
        if trainer.current_epoch != self._epoch:
            batches_left = max(1, trainer.num_training_batches - batch_index)  # this one comes in any case
            self._begin_epoch(trainer, batches_left=batches_left, batches_done=batch_index, skipped_count=skipped_count)
        self._taken += self._batch

        # After a resume, the loader may begin at its first sample again, so the place of the checkpoint may be further.
        place = self.feed.samples if trainer.is_last_batch else max(self.feed.place, self._taken)
        self.feed = replace(self.feed, place=place)

    def end_epoch(self, trainer: Any) -> None:
        # With more workers, an epoch has fewer batches. The restored count may then end it without any further batch.
        ends_without_batch = self._is_resuming and self.feed.epoch == trainer.current_epoch
        if ends_without_batch and self.feed.place < self.feed.samples:
            self._begin_epoch(trainer, batches_left=0, batches_done=trainer.num_training_batches)
        self.feed = replace(self.feed, place=self.feed.samples)

    def _begin_epoch(
        self, trainer: Any, *, batches_left: int, batches_done: int, skipped_count: int | None = None
    ) -> None:
        """Store this epoch's global batch and number of samples in :attr:`feed`.

        After a resume, warn if it changes the global batch, or repeats or leaves out samples. The two numbers say how
        many batches of this epoch are left and done, by the trainer's own count.
        """
        loader = trainer.train_dataloader
        before = self.feed

        # Count the workers that get different samples. With model parallelism, they are fewer than the world size.
        sampler_arguments = trainer.distributed_sampler_kwargs or {}
        workers = sampler_arguments.get("num_replicas", trainer.world_size)
        self._batch = int(workers * _batch_size(loader))
        self._epoch = trainer.current_epoch
        self._taken = 0 if skipped_count is None else batches_done * self._batch

        # The place is followed only for a loader that is known to begin at its first sample after a resume. Any other
        # loader may restore its own position, so its samples stay at 0, which stands for unknown.
        samples = 0
        if begins_each_epoch_anew(loader, workers):
            samples_in_batches = trainer.num_training_batches * self._batch
            samples = int(min(length(loader.dataset), samples_in_batches))
        global_batch = self._batch * int(trainer.accumulate_grad_batches)
        self.feed = Feed(batch=global_batch, samples=samples, epoch=trainer.current_epoch, left_out=before.left_out)

        if self._is_resuming:
            self._is_resuming = False
            self._compare(
                trainer, before, batches_left=batches_left, batches_done=batches_done, skipped_count=skipped_count
            )

    def _compare(
        self, trainer: Any, before: Feed, *, batches_left: int, batches_done: int, skipped_count: int | None
    ) -> None:
        """Warn if the resume changes the global batch, or repeats or leaves out samples.

        It notes in :attr:`feed` how many are left out. ``before`` is what the checkpoint has stored; its ``place`` is
        how many samples of the epoch were done. The two numbers are as in :meth:`_begin_epoch`.
        """
        now = self.feed
        is_same_epoch = before.epoch == now.epoch
        change = Change(step=trainer.global_step, batch_before=before.batch, batch=now.batch)
        if not is_same_epoch and _has_batch_schedule(trainer):
            # The user wants another batch in this epoch. So treat the old batch as unknown, which gives no warning.
            change = replace(change, batch_before=0)

        # Find how many samples of this epoch were done before the checkpoint.
        if not before.samples:  # the checkpoint has no place, so estimate it from the trainer's count
            done = (skipped_count or batches_done) * self._batch
        elif is_same_epoch:
            done = before.place
        else:
            done = 0  # the checkpoint is from an earlier epoch

        is_place_known = now.samples != 0
        resumes_within_epoch = done != 0 or batches_done != 0
        if is_place_known and resumes_within_epoch and skipped_count is not None:
            # Only another batch size can make the two places differ.
            done = min(done, now.samples)
            skipped = min(skipped_count * self._batch, now.samples)
            why = f"Epoch {now.epoch} was saved after {done:,} samples, but it continues after {skipped:,}."
            change = replace(change, repeated=max(0, done - skipped), left_out=max(0, skipped - done), why=why)
            self.feed = replace(now, place=skipped, left_out={**now.left_out, f"epoch {now.epoch}": change.left_out})
        elif is_place_known and resumes_within_epoch:
            # The loader begins at the first sample again. So the samples that are done and those that come now are both
            # a start of the epoch. Their overlap is repeated, and whatever lies beyond both is left out.
            done = min(done, now.samples)
            coming = min(batches_left * self._batch, now.samples)
            why = (
                f"The checkpoint was saved after {done:,} of the {now.samples:,} samples of epoch {now.epoch}, but the "
                f"loader begins at the first one, and the trainer ends the epoch after {coming:,}."
            )
            repeated = min(done, coming)
            left_out = now.samples - max(done, coming)
            change = replace(change, repeated=repeated, left_out=left_out, why=why)
            self.feed = replace(now, place=done, left_out={**now.left_out, f"epoch {now.epoch}": change.left_out})

        announce(change.describe(), self.feed.left_out)


def _batch_size(loader: Any) -> int:
    """Return the samples in a batch of one worker; 0 if neither the loader nor its batch sampler says it."""
    for source in (loader, getattr(loader, "batch_sampler", None)):
        size = getattr(source, "batch_size", None)
        if isinstance(size, int):
            return size
    return 0


def _has_batch_schedule(trainer: Any) -> bool:
    """Whether a callback such as ``GradientAccumulationScheduler`` sets the global batch of this epoch."""
    if averages.is_extra_epoch(trainer):  # it accumulates all its batches
        return True
    return any(hasattr(callback, "get_accumulate_grad_batches") for callback in trainer.callbacks)
