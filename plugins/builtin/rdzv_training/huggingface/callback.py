"""A callback for the ``Trainer`` of Hugging Face Transformers."""

from __future__ import annotations

import math
import signal
from contextlib import suppress
from dataclasses import replace
from typing import Any, NamedTuple

import transformers
from transformers import Trainer, TrainerCallback

from rdzv_launcher.for_training import withhold_from_handler
from rdzv_training.huggingface.resume import adapters, batches, entry, fetches, precision, stops
from rdzv_training.huggingface.resume.internals import call_last, calling_trainer
from rdzv_training.huggingface.resume.weights import repair_loads, restore_loads
from rdzv_training.state.buckets import BucketOrder
from rdzv_training.state.loaders import length
from rdzv_training.trainers.resuming import (
    Change,
    Feed,
    announce,
    find_loader,
    is_before,
    warn,
    warn_of_owed_evaluation,
)
from rdzv_training.trainers.training import MOST_POSTPONEMENTS, PAUSE, Answer, Training, has_exact_length

__all__ = ["RendezvousCallback"]


class RendezvousCallback(TrainerCallback):  # type: ignore[misc] # Transformers has no types here
    """Reports each step to the launcher, and lets the trainer save a checkpoint after a notice.

    It makes a resume exact, and keeps the global batch at another world size if it can. It warns if a resume changes
    that batch or the data loader position. When the training begins, it moves behind the other callbacks.

    Args:
        pause: Seconds for a checkpoint, a batch of an evaluation, the start of an epoch, or the first steps.
        notice_every: Steps between two checks for a notice; 0 for none. A check is two small all-reduces, and three
            at the end of an epoch.
    """

    # Defaults of the class, because a pickle of an earlier release lacks them.
    _checks_after_evaluation = False
    """The check for a notice was put off until the end of the evaluation that is due."""
    _checks_after_epoch = False
    """It was put off until the end of the epoch, which all workers reach after this step."""
    _is_busy = False
    """The end of this worker's epoch is still due after this step."""
    _postponements = 0
    """In how many steps in a row the save was put off because only some workers ended their epoch."""
    _is_save_outdated = False
    """This worker's epoch has ended since the save for a notice."""
    _may_epoch_end_unforeseen = True
    """This worker's loader, or a later callback, may end an epoch after any step."""
    _saves_after_epoch = False
    """The trainer's own save after this step was put off until the evaluation of the epoch."""
    _buckets: BucketOrder | None = None
    """From the start of a training until its first step is over."""
    _saved_step = -1
    _evaluated_step = -1
    _resumed: Feed | None = None
    """From a resume until its first step: how the trainer takes its data."""

    def __init__(self, *, pause: float = PAUSE, notice_every: int = 1) -> None:
        self._training = Training(pause, notice_every)
        self._saves_for_notice = False
        """The trainer was asked for a checkpoint because of a notice."""
        self._has_saved = False
        """That checkpoint is complete, so this worker waits for the restart at the next event."""
        self._hook: Any = None
        self._arguments = {"pause": pause, "notice_every": notice_every}

    def on_init_end(self, *_: Any, **__: Any) -> None:
        """Repair the trainer's loads. Take over a SIGTERM that is a notice, because one may come during a load."""
        repair_loads()
        self._withhold_notices_from_trainer()
        if (trainer := calling_trainer()) is not None:
            batches.keep_at_resume(trainer)
            precision.keep_at_resume(trainer)

    def on_train_begin(self, args: Any, state: Any, *_: Any, train_dataloader: Any = None, **__: Any) -> None:
        """Make this callback known to the other workers, repair a resume, and warn if that changes the training.

        For that comparison, each checkpoint stores a *feed*: the global batch, and the samples and steps of an epoch.
        """
        self._training.prepare()
        self._withhold_notices_from_trainer()  # a callback from add_callback() gets no on_init_end
        repair_loads()
        self._saves_for_notice = self._has_saved = False
        self._checks_after_epoch = self._saves_after_epoch = False
        self._saved_step = self._evaluated_step = -1

        trainer = calling_trainer()
        loader = find_loader(state, train_dataloader)
        is_last = trainer is not None and call_last(trainer, self)
        self._may_epoch_end_unforeseen = not has_exact_length(loader) or not is_last

        entries = getattr(state, "stateful_callbacks", None)
        if trainer is None or not isinstance(entries, dict):
            return  # the comparison needs the trainer, and a place for the feed in its checkpoints

        adapters.watch(trainer)
        precision.keep_at_resume(trainer)

        stored = entry.find(entries)
        if _owes_evaluation(stored, args, state):
            warn_of_owed_evaluation(state.global_step)

        # The feed that the checkpoint has stored, and that of this training.
        before = Feed.read(stored.get(entry.FEED))
        samples = 0  # stands for unknown, as does the result of length() for anything without a length
        if length(loader):
            samples = length(getattr(loader, "dataset", None))
        steps = math.ceil(length(loader) / args.gradient_accumulation_steps)
        now = Feed(batch=batches.find_global_batch(trainer), samples=samples, steps=steps, left_out=before.left_out)

        is_resume = bool(state.global_step)
        if is_resume:
            change = _compare(trainer, length(loader), before, now)
            batches.refuse_early_end(trainer, stored, change)
            if change.left_out:  # store the number of skipped samples, so that the warning outlives further restarts
                now = replace(now, left_out={**now.left_out, f"step {change.step}": change.left_out})
            announce(change.describe(), now.left_out)
            _warn_of_uneven_accumulation(args, length(loader))
        self._resumed = now if is_resume else None

        # With restore_callback_states_from_checkpoint, the trainer builds the callback anew from "args".
        entries[entry.NAME] = {
            "args": self._arguments,
            "attributes": {},
            entry.FEED: now.stored(),
            entry.WEIGHT_TYPES: precision.describe(trainer),
            **batches.describe(trainer, stored),
        }

        _undo_repairs_of_loop(trainer)  # an exception may have ended the last training
        fetches.repair_fetches(trainer, loader)
        if is_resume:
            stops.repair_start(trainer, self._training)

        order = stored.get(entry.GRADIENT_ORDER, []) if is_resume else []
        may_restore_order = bool(order) and self._training.agree_on_repairs(state.global_step)
        self._buckets = BucketOrder()
        self._buckets.begin(trainer.model_wrapped, order if may_restore_order else [])

    def on_epoch_begin(self, *_: Any, **__: Any) -> None:
        """After a save for a notice at the end of the last epoch, wait for the restart."""
        if not self._is_save_outdated:
            self._wait_if_saved()

    def on_step_begin(self, args: Any, state: Any, *_: Any, model: Any, **others: Any) -> None:
        """After a save for a notice, wait for the restart. Begin to time the first forward pass of the step."""
        self._confirm_save(args)
        self._wait_if_saved()

        self._saves_for_notice = False
        self._checks_after_evaluation = False
        self._checks_after_epoch = False

        if self._resumed is not None:  # this is the first step after a resume
            loader = find_loader(state, others.get("train_dataloader"))
            _warn_of_wrong_order(loader, state, self._resumed)
            self._resumed = None

        # The trainer has no event for the end of the forward pass, so a hook of the model stops the timer.
        if not self._hook:
            with suppress(RuntimeError):  # TorchScript takes no hooks
                self._hook = model.register_forward_hook(self._training.forward.stop)
        self._training.begin_forward(state.global_step, args.device)

    def on_step_end(self, args: Any, state: Any, control: Any, **_: Any) -> None:
        """Report the step. Check for a notice of a preemption or a restart, unless an evaluation comes first."""
        self._training.step(state.global_step)
        self._training.listen()
        self._store_gradient_order(state)

        if self._training.can_all_repair and stops.must_save_wait(args, state, control):
            control.should_save = False
            self._saves_after_epoch = True

        ends_epoch = state.epoch % 1 == 0  # the trainer counts epochs in fractions
        # Put a save off until the epoch has ended, unless it was put off too often already.
        self._is_busy = ends_epoch and self._postponements < MOST_POSTPONEMENTS
        self._check_now_or_after_evaluation(args, state, control)

        if control.should_save or control.should_evaluate:
            self._training.pause()

    def on_epoch_end(self, args: Any = None, state: Any = None, control: Any = None, *_: Any, **__: Any) -> None:
        """Make the save and the check for a notice that were put off until the end of the epoch, if there are any.

        Also ask the launcher for more time until the next step, because a checkpoint may follow.
        """
        # With a dataset without a length, the end of an epoch cannot be foreseen, so the last step may have saved for a
        # notice. That checkpoint lacks the end of the epoch.
        self._is_save_outdated = self._has_saved
        self._saves_for_notice = False
        self._checks_after_evaluation = False
        self._is_busy = False

        if self._resumed is not None:  # no step has followed the resume
            _warn_of_used_up_stream(state, self._resumed)
            self._resumed = None

        if control is not None and self._saves_after_epoch:
            control.should_save = True
            self._saves_after_epoch = False

        if control is not None and self._checks_after_epoch:
            self._check_now_or_after_evaluation(args, state, control)
        self._training.pause()

    def on_prediction_step(self, *_: Any, **__: Any) -> None:
        """Announce a pause for the next batch of the evaluation."""
        self._training.evaluate()

    def on_evaluate(self, args: Any, state: Any, control: Any, **_: Any) -> None:
        """Check for a notice. The trainer saves only when it has finished all of the evaluation."""
        self._evaluated_step = state.global_step
        if self._checks_after_evaluation:
            self._check_for_notice(args, state, control)

    def on_save(self, _args: Any = None, state: Any = None, *_: Any, **__: Any) -> None:
        """After a notice, wait for the restart at the next event: later callbacks may add to the checkpoint."""
        if self._saves_for_notice:
            self._has_saved = True
            self._is_save_outdated = False
        self._saved_step = -1 if state is None else state.global_step

    def on_train_end(self, _args: Any = None, state: Any = None, *_: Any, **__: Any) -> None:
        """Stop counting the time, and take the repairs off the trainer."""
        self._training.end()
        self._store_gradient_order(state)
        restore_loads()
        if (trainer := calling_trainer()) is not None:
            _undo_repairs_of_loop(trainer)
            adapters.undo(trainer)
            batches.undo(trainer)
            precision.undo(trainer)
        if self._hook is not None:
            self._hook.remove()
            self._hook = None

    def _store_gradient_order(self, state: Any) -> None:
        buckets, self._buckets = self._buckets, None
        if buckets is None:
            return
        buckets.end_step()
        if buckets.names:
            state.stateful_callbacks[entry.NAME][entry.GRADIENT_ORDER] = buckets.names

    def _withhold_notices_from_trainer(self) -> None:
        """With ``enable_jit_checkpoint``, the trainer's handler of SIGTERM ends ``train()`` as if it had finished."""
        handler = signal.getsignal(signal.SIGTERM)
        is_trainers_handler = getattr(handler, "__module__", None) == "transformers.trainer_jit_checkpoint"
        if is_trainers_handler and self._training.checks_at_each_step:  # a rarer check may come too late
            withhold_from_handler()

    def _check_now_or_after_evaluation(self, args: Any, state: Any, control: Any) -> None:
        # The trainer's evaluation has collectives of its own, so all workers begin it after the same step.
        self._checks_after_evaluation = control.should_evaluate
        if not control.should_evaluate:
            self._check_for_notice(args, state, control)

    def _check_for_notice(self, args: Any, state: Any, control: Any) -> None:
        """Ask for a checkpoint if any worker has seen a notice, unless a save after this step would do harm.

        The check is put off while a worker is *busy*, which here means that the end of its epoch is still due.
        """
        if control.should_training_stop:
            return  # the training is over, so let the script finish
        if self._saved_step == state.global_step:
            return  # a second save would write into the newest checkpoint, and a kill could then damage it

        # The trainer keeps the checkpoint with the best evaluation. If it would not save this evaluated step by itself,
        # our additional checkpoint could become the best one, and change the result of the training.
        may_be_best = self._evaluated_step == state.global_step and args.metric_for_best_model is not None
        if may_be_best and not control.should_save:
            if args.save_strategy == "epoch" and not self._checks_after_epoch:  # it may still save this step by itself
                self._checks_after_epoch = self._training.are_all_busy(state.global_step, args.device, self._is_busy)
            return

        # An evaluation of several datasets ends several times. One check is enough.
        self._checks_after_evaluation = False

        match self._training.check(state.global_step, args.device, is_busy=self._is_busy):
            case Answer.GO_ON:
                self._postponements = 0
            case Answer.SOME_ARE_BUSY:
                self._postponements += 1
            case Answer.ALL_ARE_BUSY:  # no postponement: they can still save before the next step
                self._checks_after_epoch = True
            case Answer.SAVE:
                self._ask_for_checkpoint(args, control)

    def _ask_for_checkpoint(self, args: Any, control: Any) -> None:
        """Tell the trainer to save because of a notice.

        The workers first agree on whether an epoch may still end before the next step, which the checkpoint would miss.
        """
        may_epoch_end = self._may_epoch_end_unforeseen or control.should_epoch_stop
        self._training.begin_save(args.device, may_become_outdated=bool(may_epoch_end))

        control.should_save = self._saves_for_notice = True
        if args.save_only_model:
            warn(
                "With save_only_model=True, the checkpoint for this notice lacks the optimizer and the schedule. "
                "Both start over after the restart. See docs/trainers.md."
            )

    def _confirm_save(self, args: Any) -> None:
        """After a save for a notice, agree with all workers on whether that checkpoint is still good.

        It is not if the epoch of any worker has ended since. All then train on, and save again after the next step.
        """
        if not self._has_saved or self._postponements >= MOST_POSTPONEMENTS:
            return

        answer = self._training.confirm_save(args.device, was_busy=self._is_save_outdated)
        self._has_saved = answer is Answer.SAVE
        if answer is Answer.SOME_ARE_BUSY:
            self._postponements += 1

    def _wait_if_saved(self) -> None:
        if self._has_saved:
            self._has_saved = False
            self._training.await_restart()


def _undo_repairs_of_loop(trainer: Any) -> None:
    fetches.undo(trainer)
    stops.undo(trainer)


def _owes_evaluation(stored: object, args: Any, state: Any) -> bool:
    """Whether the checkpoint was saved just before an evaluation that was due.

    Release 0.1.15 saved at such points. It noted that under "unfinished" in ``stored``, which is this callback's entry
    in the checkpoint.
    """
    match stored:
        case {"unfinished": {"owes_evaluation": True}}:
            return True
        case {"unfinished": {"has_ended_epoch": False}}:  # the end of the epoch may have brought an evaluation
            ends_epoch = state.epoch % 1 == 0 or state.global_step >= state.max_steps
            return bool(ends_epoch and args.eval_strategy == "epoch")
    return False


def _warn_of_uneven_accumulation(args: Any, batch_count: int) -> None:
    """Old versions round the steps of an epoch down, and then skip the wrong number of batches at a resume."""
    if is_before(transformers.__version__, 4, 52) and batch_count % args.gradient_accumulation_steps:
        warn(
            f"Transformers {transformers.__version__} may resume at the wrong sample, because the {batch_count:,} "
            "batches of an epoch are no multiple of gradient_accumulation_steps. Use 4.52 or later: see "
            "docs/trainers.md."
        )


def _warn_of_wrong_order(loader: Any, state: Any, feed: Feed) -> None:
    """Warn if Accelerate's sampler shuffles as in an earlier epoch. Call it in the first step after a resume."""
    try:
        sampler = loader.get_sampler()
        shuffled_epoch = sampler.generator.initial_seed() - sampler.initial_seed  # its seed grows by 1 in each epoch
    except AttributeError, TypeError:  # the loader has another kind of sampler, whose order is unknown
        return

    # Find the epoch in which the trainer continues. With another world size, an epoch has another number of steps, so
    # the step may lead to an earlier epoch than that of the checkpoint. Without that number, nothing is compared.
    epoch = 0
    if feed.steps:
        epoch_of_step = state.global_step // feed.steps
        epoch = min(int(state.epoch), epoch_of_step)
    if 0 <= shuffled_epoch < epoch:  # a negative difference of the seeds is no epoch
        text = (
            f"The resume after step {state.global_step:,} changes the training. Epoch {epoch} continues in the order "
            f"of epoch {shuffled_epoch}, so it repeats some samples and leaves others out. That is a bug in this "
            "combination of Transformers and Accelerate: see docs/trainers.md for the versions without it."
        )
        announce(text, feed.left_out)


def _warn_of_used_up_stream(state: Any, feed: Feed) -> None:
    """Warn if the resume has used up a dataset without a length. Call it when an epoch ends before the first step.

    To resume, the trainer skips the batches of all past steps in one pass over such a dataset.
    """
    is_stream = feed.steps == 0
    has_steps_left = state.global_step < state.max_steps
    if is_stream and has_steps_left:
        text = (
            f"The resume after step {state.global_step:,} has reached the end of a dataset without a length. The "
            "trainer now begins it again, or ends early. If the job was past its first pass, that repeats some samples "
            "and leaves others out: see docs/trainers.md."
        )
        announce(text, feed.left_out)


class _Positions(NamedTuple):
    """Where a resumed training is in its data, in samples since its start."""

    saved: int
    """Where the checkpoint was saved."""
    resumed: int
    """Where the trainer continues."""
    unreached: int = 0
    """Samples at the end that it has no steps left for."""


def _compare(trainer: Any, batch_count: int, before: Feed, now: Feed) -> Change:
    """Work out what the resume changes: the global batch, and the samples that are repeated or left out.

    ``before`` and ``now`` give the global batch and the size of an epoch, at the checkpoint and in this training. 0
    stands for unknown. ``batch_count`` is the length of the trainer's loader; 0 if that has none.
    """
    args = trainer.args
    state = trainer.state
    batch_change = Change(step=state.global_step, batch_before=before.batch, batch=now.batch)

    # Without a known position, report only the batch: a false warning would teach users to ignore the true ones.
    if not _can_know_position(trainer, before, now):
        return batch_change

    # The trainer finds its position by skipping the batches of the past steps, unless ignore_data_skip is set.
    skips_as_before = before.batch == now.batch and not args.ignore_data_skip
    has_other_steps_per_epoch = before.steps != 0 and before.steps != now.steps
    if skips_as_before and not has_other_steps_per_epoch:
        return batch_change  # the same step leads to the same sample

    positions = _find_positions(trainer, batch_count, before, now)
    if positions is None:
        return batch_change
    saved, resumed, unreached = positions

    if state.global_step >= state.max_steps:
        # The trainer ends at once. With a larger batch it has fewer steps, so that may happen before it has seen all
        # samples. A user who has set max_steps wants no certain number of samples, so then none are missing.
        is_limited_by_epochs = args.max_steps <= 0
        total = round(args.num_train_epochs * now.samples) if is_limited_by_epochs else saved
        if total <= saved:
            return Change(step=batch_change.step)  # the training was complete, so its batch no longer matters
        why = f"The checkpoint was saved after {saved:,} of {total:,} samples, but the trainer ends at once."
        return replace(batch_change, left_out=total - saved, why=why)

    # The positions are not exact, because the last batch of an epoch may be padded. So ignore a difference of less than
    # one batch, unless the trainer is known to skip differently than before.
    is_near = abs(resumed - saved) < now.batch
    has_known_change = before.batch != 0 and not skips_as_before
    if is_near and not has_known_change:
        return batch_change

    how = " (ignore_data_skip), with as many steps left as before" if args.ignore_data_skip else ""
    why = f"The checkpoint was saved after {saved:,} samples, but the trainer continues after {resumed:,}{how}."
    repeated = max(0, saved - resumed)
    left_out = max(0, resumed - saved) + unreached
    return replace(batch_change, repeated=repeated, left_out=left_out, why=why)


def _can_know_position(trainer: Any, before: Feed, now: Feed) -> bool:
    """Whether we can compute at which sample the resumed training continues.

    We cannot if the user's code may seek that position itself, or if the dataset's length has changed between the
    checkpoint (``before``) and this training (``now``).
    """
    # With ignore_data_skip, a subclass of Trainer or a dataset without a length may seek the position itself.
    is_plain = now.samples != 0 and type(trainer) is Trainer
    if trainer.args.ignore_data_skip and not is_plain:
        return False

    has_stored_feed = before.batch != 0  # 0 if the checkpoint has not stored these numbers
    has_other_data = has_stored_feed and before.samples != now.samples
    return not has_other_data


def _find_positions(trainer: Any, batch_count: int, before: Feed, now: Feed) -> _Positions | None:
    """Return at which sample the checkpoint was saved, and at which the trainer continues; None if that is unknown.

    This repeats the trainer's own computation from the step. ``batch_count`` is the length of its loader. ``before``
    and ``now`` give the global batch and the dataset's length, at the checkpoint and in this training.
    """
    args = trainer.args
    state = trainer.state

    # With a dataset of known length, the checkpoint's fraction of epochs shows where it was saved.
    if now.samples and state.epoch:
        if hasattr(trainer, "get_sp_size"):  # newer versions multiply the batches by the size of sequence parallelism
            batch_count *= trainer.get_sp_size()
        steps_per_epoch = math.ceil(batch_count / args.gradient_accumulation_steps)
        epochs, steps = divmod(state.global_step, steps_per_epoch)
        epoch_start = epochs * now.samples
        share_of_epoch = steps * args.gradient_accumulation_steps / batch_count
        into_epoch = round(share_of_epoch * now.samples)

        saved = round(state.epoch * now.samples)
        if args.ignore_data_skip:
            # The trainer begins the epoch again, but gets no more steps. So it never reaches the last samples.
            return _Positions(saved, resumed=epoch_start, unreached=into_epoch)
        return _Positions(saved, resumed=epoch_start + into_epoch)

    # In a dataset without a length, the trainer skips one batch of the present size for each past step.
    is_stream = batch_count == 0
    knows_old_batch = before.batch != 0
    if is_stream and knows_old_batch:
        return _Positions(saved=state.global_step * before.batch, resumed=state.global_step * now.batch)
    return None
