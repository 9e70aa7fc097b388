"""Ties the repairs to Lightning's loop, for one call of ``fit()``.

Lightning guesses from its counts where a checkpoint was saved, and often goes on at another place. We set the counts
ourselves, and let it believe that it has never stopped. It then needs help only to enter an epoch in the middle.
"""

from __future__ import annotations

import math
import os
from collections.abc import Callable, Iterator
from dataclasses import dataclass, replace
from typing import Any

import torch

from rdzv_launcher.for_training import TrainingRefused
from rdzv_training.lightning.resume import averages, finetuning, loader_states, loaders, private
from rdzv_training.lightning.resume.entry import Entry
from rdzv_training.lightning.resume.positions import Position, Positions
from rdzv_training.lightning.resume.private import Loop, Method, Place, Progress, Wrappers
from rdzv_training.lightning.resume.saves import LateSaves
from rdzv_training.lightning.resume.shares import keep_share
from rdzv_training.lightning.resume.stops import EarlyStops
from rdzv_training.state.buckets import BucketOrder
from rdzv_training.state.optimizers import count_weight_types, keep_state_types
from rdzv_training.trainers.exchange import Exchange
from rdzv_training.trainers.resuming import Feed, warn

Call = Callable[..., Any]
"""The method of Lightning that a wrapper replaces."""


@dataclass(frozen=True, slots=True, kw_only=True)
class _Return:
    """Where this rank's loaders go on after a resume."""

    position: Position
    loader_states: list[Any]
    saved_count: int
    """The batches of the epoch that were done at the save."""
    skipping: list[Any]
    """The loaders that we advance ourselves."""


@dataclass(frozen=True, slots=True, kw_only=True)
class _Repetition:
    """The first batches of a step, which run again after a resume, only for their gradients."""

    last_count: int
    position: Position
    buffers: list[torch.Tensor]
    """The module's buffers in the checkpoint. They have seen these batches already."""
    lacks_end: bool
    """The save came before the end of the last of them, where a validation may be due."""


class Repairs:
    """Create it in ``setup``, and call :meth:`begin` if all ranks have one. :meth:`end` takes the wrappers away."""

    def __init__(self, trainer: Any, store: Any) -> None:
        self._trainer = trainer
        self._loop = Loop(trainer)
        self._wrappers = Wrappers()
        self._loader_wrappers = Wrappers()
        """They end with their loaders, which a script may reload in each epoch."""
        world_size = 1 if store is None else trainer.world_size  # on TPUs, the ranks have no store
        self._exchange = Exchange(store, "rdzv/positions", trainer.global_rank, world_size)
        self._positions = Positions(self._loop)
        self._saves = LateSaves(self._loop)
        self._stops = EarlyStops(trainer)
        self._buckets = BucketOrder()

        self._entry: Entry | None = None
        """That of the checkpoint, from its load until the training starts."""
        self._progress: Progress | None = None
        """The same for Lightning's counts. It stays None if Lightning must find the place itself."""
        self._saved_feed = Feed()
        self._return: _Return | None = None
        """From the start of the training until the loaders start."""
        self._enters_mid_epoch = False
        self._repetition: _Repetition | None = None
        self.skipped_batch_count: int | None = None
        """How many batches of the resumed epoch count as done, if we make all loaders skip them."""

        self._has_begun = False
        self._is_training = False
        self._is_settled = False
        """Nothing is due before the next batch, or before the next epoch."""
        self._step = 0
        """The trainer's step before the present batch."""
        self._has_just_validated = False
        self._real_loaders: list[Any] | None = None

        # estimated_stepping_batches can start the loaders before begin().
        self._wrap(Method.LOAD_LOADERS, self._load_loaders)

    def load(self, checkpoint: dict[str, Any], stored: dict[str, Any], feed: Feed) -> None:
        """Take the checkpoint from which the training resumes, and our entry and our feed in it."""
        if self._is_training:  # a search for the learning rate goes back to a checkpoint of its own
            return
        self._entry = Entry.read(stored)
        self._saved_feed = feed
        self._progress = private.read_progress(checkpoint)

        # After fit(), the loaders have lost their place.
        if self._progress and self._progress.place is Place.AFTER_EPOCH and not self._progress.is_last_batch:
            self._progress = None

    def begin(self) -> None:
        """Wrap the loop."""
        self._has_begun = True
        self._stops.watch(self._wrappers)
        self._wrap(Method.LOAD_OPTIMIZERS, self._load_optimizers)
        self._wrap(Method.CHECK_SANITY, self._check_sanity)
        self._wrap(Method.RUN, self._run)
        self._wrap(Method.SET_UP_LOADERS, self._set_up_loaders)
        self._wrap(Method.START_TRAINING, self._start_training)
        self._wrap(Method.START_EPOCH, self._start_epoch)
        self._wrap(Method.RESET_BATCH_COUNTS, self._reset_batch_counts)
        self._wrap(Method.START_LOADERS, self._start_loaders)
        self._wrap(Method.END_BATCH, self._end_batch)
        self._wrap(Method.END_EPOCH, self._end_epoch)

    def end(self) -> None:
        """Leave the trainer as it was. A save that still waits is dropped: an exception has cut its step short."""
        self._is_training = False
        self._buckets.end_step()
        self._wrappers.remove()
        self._loader_wrappers.remove()

    def note_batch(self) -> None:
        """A batch begins."""
        self._is_settled = False
        self._has_just_validated = False

    def note_validation(self) -> None:
        """A validation or a sanity check begins."""
        self._has_just_validated = True
        self._positions.has_validated = True

    def save_when_settled(self, save: Callable[[], None]) -> None:
        """Call ``save`` as soon as nothing is due any more after the present step."""
        if self._is_training:
            self._saves.add(save)
        else:
            save()

    def make_entry(self) -> dict[str, Any]:
        """Return our entry for the checkpoint that is being saved. All ranks call it, and rank 0's counts."""
        trainer, loop = self._trainer, self._loop
        if not self._has_begun:
            return {}

        entry = Entry(weight_types=count_weight_types(trainer.optimizers))
        if self._entry is not None:  # fit() has found the training finished
            return replace(entry, stop_rules=self._entry.stop_rules, trainable=self._entry.trainable).stored()

        entry = replace(entry, stop_rules=list(self._stops.fired_rules), trainable=finetuning.read_trainable(trainer))
        if not self._is_training:  # after fit() or an exception, the other ranks may not save
            return entry.stored()

        is_within_step = trainer.global_step == self._step and not self._is_settled
        position, repeated_batch_count = self._positions.read(is_within_step=is_within_step)
        scalars = {name: value for name, value in loop.metrics.items() if torch.is_tensor(value) and value.numel() == 1}
        barrier = trainer.strategy.barrier if self._saves.is_saving else None
        return replace(
            entry,
            is_settled=self._is_settled,
            is_epoch_cut=loop.is_epoch_over and not loop.is_last_batch,
            metrics={name: value.detach().to("cpu", copy=True) for name, value in scalars.items()},
            savers=self._saves.read_memories(),
            gradient_order=self._buckets.names,
            seed=os.getenv("PL_GLOBAL_SEED"),
            data_lengths=[loaders.count_samples(loader) for loader in loop.loaders],
            repeated_batch_count=repeated_batch_count,
            positions=self._exchange.gather(position.as_text(), trainer.global_step, barrier) or [],
        ).stored()

    def _wrap(self, method: Method, wrapper: Call) -> None:
        self._loop.wrap(self._wrappers, method, wrapper)

    # --- the wrappers, in the order of the loop

    def _load_optimizers(self, load: Call, checkpoint: dict[str, Any]) -> None:
        saved_weight_types = None if self._entry is None else self._entry.weight_types
        with keep_state_types(self._trainer.optimizers, saved_weight_types):
            load(checkpoint)

    def _check_sanity(self, check: Call) -> None:
        # Lightning itself omits it at most resumes. The module's hooks would see one validation too many.
        if self._progress is None:
            check()

    def _run(self, run: Call) -> None:
        run()

        # If Lightning finds all steps done, it omits on_train_end, which puts averaged weights in place. Other jobs do
        # without that hook, which may need what the steps collect. A checkpoint from after fit() has seen it already.
        lacks_end = self._progress is not None and self._progress.place is not Place.AFTER_EPOCH
        if lacks_end and self._loop.loaders and averages.averages_weights(self._trainer):
            self._loop.start_training()
            if self._enters_mid_epoch:  # max_steps has cut that epoch short
                self._loop.leave_epoch()
            self._loop.end_training()

    def _set_up_loaders(self, set_up: Call) -> None:
        try:
            set_up()
        finally:
            if self._real_loaders is not None:
                self._loop.loaders, self._real_loaders = self._real_loaders, None

    def _load_loaders(self, load: Call) -> None:
        self._loader_wrappers.remove()
        self._positions.watch_draws(self._loader_wrappers)

        # Lightning would start the loaders now, before it knows the epoch. A loader may count its starts.
        if self._has_begun and self._progress is not None:
            self._real_loaders = self._loop.loaders
            self._loop.loaders = [loaders.StartedLoader(loader, iter(())) for loader in self._real_loaders]
            return

        self._return = None  # the script reloads its loaders for this epoch, and the new ones have no past
        load()
        self._positions.note_before_start(have_loaders_run=False)

    def _start_training(self, start: Call) -> None:
        start()  # its hooks see what they would see without us, and may draw random numbers

        entry, progress = self._entry, self._progress
        self._entry = self._progress = None
        self._buckets.begin(self._trainer.model, [] if entry is None else entry.gradient_order)
        if entry is None:
            _refuse_diverging_backbones(self._trainer)
        else:
            self._resume(entry, progress)

        self._step = self._trainer.global_step
        self._saves.intercept(self._wrappers)
        self._is_training = True

    def _start_epoch(self, start: Call) -> None:
        if not self._enters_mid_epoch:
            start()

    def _reset_batch_counts(self, reset: Call) -> None:
        if not self._enters_mid_epoch:
            reset()

    def _start_loaders(self, start: Call, fetcher: Any) -> None:
        enters_mid_epoch, self._enters_mid_epoch = self._enters_mid_epoch, False
        if enters_mid_epoch and self._loop.is_last_batch:
            return  # only the end of this epoch is left

        back, self._return = self._return, None
        if back is not None and enters_mid_epoch:
            passes = self._positions.continue_epoch(back.position, back.loader_states, back.skipping)
            self._hand_over(passes, start, fetcher)
            at_start = back.position.within_step.get(str(self._loop.batch_count)) if self._repetition else None
            self._positions.restore_generators(at_start or back.position.at_save)
        elif back is not None:
            self._hand_over(self._positions.begin_epoch(back.loader_states, back.saved_count), start, fetcher)
            self._positions.note_after_start()
        else:
            if self._trainer.current_epoch > 0:
                self._positions.note_before_start(have_loaders_run=True)
            start(fetcher)
            self._positions.note_after_start()

        self._begin_step()

    def _hand_over(self, passes: list[Iterator[Any]], start: Call, fetcher: Any) -> None:
        """Let Lightning take these passes when it starts the loaders."""
        real_loaders = self._loop.loaders
        self._loop.loaders = list(map(loaders.StartedLoader, real_loaders, passes, strict=False))
        try:
            if self._trainer.current_epoch == 0:
                iter(fetcher)
            start(fetcher)
        finally:
            self._loop.loaders = real_loaders

    def _end_batch(self, end: Call, fetcher: Any) -> None:
        if (repetition := self._repetition) is not None:
            self._end_repeated_batch(repetition)
            was_last = self._repetition is None
            if not (was_last and repetition.lacks_end):
                return  # the checkpoint has all that followed this batch

        if self._trainer.global_step != self._step:
            self._buckets.end_step()
        end(fetcher)
        if self._trainer.global_step == self._step:
            self._positions.continue_step(has_validated=self._has_just_validated)
        elif not self._loop.is_epoch_over:
            self._begin_step()
            self._settle()

    def _end_epoch(self, end: Call) -> None:
        if self._is_training:
            self._settle()
        end()

    def _begin_step(self) -> None:
        self._step = self._trainer.global_step
        accumulates = self._trainer.accumulate_grad_batches > 1
        may_be_repeated = accumulates and (
            self._may_validate_within_step() or self._saves.may_save_without_validation()
        )
        self._positions.begin_step(may_be_repeated=may_be_repeated)

    def _settle(self) -> None:
        self._is_settled = True
        self._saves.write()

    def _may_validate_within_step(self) -> bool:
        trainer = self._trainer
        interval = trainer.val_check_batch
        if not trainer.enable_validation or interval == math.inf:
            return False
        if interval is None:  # the trainer validates by time
            return True

        count = self._loop.total_batch_count if trainer.check_val_every_n_epoch is None else self._loop.batch_count
        batches_until_validation = interval - count % interval
        return bool(batches_until_validation < trainer.accumulate_grad_batches)

    # --- a resume

    def _resume(self, entry: Entry, progress: Progress | None) -> None:
        trainer = self._trainer
        finetuning.restore_trainable(trainer, entry.trainable)
        self._saves.restore_memories(entry.savers)
        self._stops.resume(entry.stop_rules)
        if progress is not None:
            self._go_to(entry, progress)

        if self._stops.fired_rules and self._loop.may_stop:
            warn(
                f"This training has stopped early at step {trainer.global_step:,}, and takes no further step. "
                "To train on, change or remove EarlyStopping."
            )

    def _go_to(self, entry: Entry, progress: Progress) -> None:
        """Put the loop where the checkpoint was saved, and do what Lightning does there without a hook."""
        loop = self._loop
        position = self._find_position(entry)
        is_continued = self._is_epoch_continued(entry, progress)
        if position is not None and position.loader_states is not None:
            # Lightning has already loaded the states of rank 0, and the script has built its hyperparameters.
            modules = (self._trainer.lightning_module, self._trainer.datamodule)
            accepted = [*progress.loader_states, *(module.hparams for module in modules if module is not None)]
            states = loader_states.decode(position.loader_states, accepted, weights_only=private.find_weights_only())
        else:
            states = progress.loader_states if is_continued or loop.is_restarting else []

        saved_count = progress.batch_count
        if is_continued and not progress.is_last_batch:
            saved_count = self._limit_count(saved_count, entry, position)

        loop.enter_epoch(progress, batch_count=saved_count)
        averages.resume_swa(self._trainer, is_epoch_continued=is_continued)
        self._finish_saved_step(entry, progress)
        if not is_continued:
            loop.leave_epoch()
        self._enters_mid_epoch = is_continued
        self._is_settled = not (is_continued and progress.is_last_batch)

        skipping = self._choose_skipping(entry, position)
        if is_continued and len(skipping) == len(loop.loaders):
            self.skipped_batch_count = saved_count
        self._return = _Return(
            position=position or Position(), loader_states=states, saved_count=saved_count, skipping=skipping
        )
        loop.wrap_loader_states(self._loader_wrappers, self._read_loader_states)
        if position is None:
            return

        if position.has_validation_loaders:
            loop.set_up_validation_loaders()
        self._positions.restore_validation(position)
        self._positions.restore_generators(position.at_save)
        if is_continued and entry.repeated_batch_count:
            loop.rewind(entry.repeated_batch_count)
            buffers = [buffer.clone() for buffer in self._trainer.lightning_module.buffers()]
            lacks_end = progress.place is Place.IN_BATCH_END
            self._repetition = _Repetition(
                last_count=saved_count, position=position, buffers=buffers, lacks_end=lacks_end
            )

    def _limit_count(self, count: int, entry: Entry, position: Position | None) -> int:
        """Return how many of the saved batches count as done. With more ranks, an epoch has fewer batches."""
        total_count = self._trainer.num_training_batches
        if position is None and self._has_same_data(entry) and total_count != math.inf:
            batches_per_step = self._trainer.accumulate_grad_batches
            count = keep_share(count, self._saved_feed, total_count=total_count, batches_per_step=batches_per_step)
        return int(min(count, total_count - 1))  # without a batch, the epoch would lack its validation

    def _find_position(self, entry: Entry) -> Position | None:
        """Return this rank's position, unless the script has changed the world size, the data or the seed."""
        trainer = self._trainer
        if len(entry.positions) != trainer.world_size or entry.seed != os.getenv("PL_GLOBAL_SEED"):
            return None
        return Position.from_text(entry.positions[trainer.global_rank]) if self._has_same_data(entry) else None

    def _has_same_data(self, entry: Entry) -> bool:
        return entry.data_lengths in (None, [loaders.count_samples(loader) for loader in self._loop.loaders])

    def _is_epoch_continued(self, entry: Entry, progress: Progress) -> bool:
        if progress.place is Place.AFTER_BATCH:
            return True
        if progress.is_last_batch:  # the hooks at an epoch's end may need a validation that was omitted
            return False
        if progress.place is Place.IN_BATCH_END:
            return True

        # max_steps or a time limit has cut the epoch short, and the script now allows more.
        return self._trainer.max_steps != -1 if entry.is_epoch_cut is None else entry.is_epoch_cut

    def _finish_saved_step(self, entry: Entry, progress: Progress) -> None:
        """Restore the metrics, and make the updates of the plateau schedulers that Lightning makes after a save."""
        trainer, loop = self._trainer, self._loop
        is_in_step = progress.place in (Place.IN_BATCH_END, Place.AFTER_BATCH)
        if is_in_step and not entry.is_settled and not loop.is_accumulating:
            loop.count_logged_step()

        if entry.metrics is None:
            for config in trainer.lr_scheduler_configs:
                config.strict = False  # its metric is missing until the next validation
            return
        loop.metrics.update({name: value.to(trainer.strategy.root_device) for name, value in entry.metrics.items()})

        if entry.is_settled:
            return
        if progress.place is Place.AFTER_BATCH:
            loop.update_plateau_schedulers("step")
        elif progress.place is Place.IN_EPOCH_END and progress.is_last_batch:
            loop.update_plateau_schedulers("epoch")

    def _choose_skipping(self, entry: Entry, position: Position | None) -> list[Any]:
        """A script that gives us another dataset may have left out the samples that are done."""
        if not self._has_same_data(entry):
            return []
        ordinary = filter(loaders.is_ordinary, self._loop.loaders)
        return [loader for loader in ordinary if position is not None or loaders.has_fixed_order(loader)]

    def _read_loader_states(self, read: Call) -> list[Any]:
        """A save can come before the loaders have got their states."""
        states: list[Any] = read() if self._return is None else self._return.loader_states
        return states

    def _end_repeated_batch(self, repetition: _Repetition) -> None:
        count = self._loop.batch_count
        snapshot = repetition.position.within_step.get(str(count), {})
        if count == repetition.last_count:
            self._repetition = None
            snapshot = repetition.position.at_save
            for buffer, saved in zip(self._trainer.lightning_module.buffers(), repetition.buffers, strict=False):
                buffer.copy_(saved)

        self._positions.restore_generators(snapshot)
        self._positions.continue_step(has_validated=bool(snapshot))


def _refuse_diverging_backbones(trainer: Any) -> None:
    if private.list_savers(trainer) and finetuning.will_backbones_diverge(trainer):
        raise TrainingRefused(
            "With BackboneFinetuning, DDP does not average the gradients of the backbone. Each rank would train its "
            "own, and a restart would keep only that of rank 0. Remove the callback, and give the backbone a "
            "parameter group whose learning rate is 0 in the first epochs."
        )
