"""Keeps a restart from changing when a training evaluates and when it stops."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable
from typing import Any

import torch
from transformers import EarlyStoppingCallback

from rdzv_training.huggingface.resume import internals
from rdzv_training.trainers.resuming import warn
from rdzv_training.trainers.training import Training

_EPOCH_EVENTS = ("on_epoch_begin", "on_epoch_end")


def repair_start(trainer: Any, training: Training) -> None:
    """At a resume, restore the patience, skip ``eval_on_start``, and let a training that was over take no step."""
    state = trainer.state
    counts = _read_patience(trainer)
    is_finished = state.global_step >= state.max_steps
    needs_repair = is_finished or trainer.args.eval_on_start or any(count for _, count in counts)
    if not needs_repair:
        return
    if not training.agree_on_repairs(state.global_step):
        warn(
            "Not all ranks have a RendezvousCallback of this release, or one is very late. So this resume may reset "
            "the patience, evaluate once more, or train on after the end."
        )
        return

    for stopper, count in counts:
        stopper.early_stopping_patience_counter = count

    # The first start has made that evaluation. Early stopping would count a second one.
    if trainer.args.eval_on_start:
        internals.wrap(trainer, internals.EVALUATE, lambda *_, **__: internals.unwrap(trainer, internals.EVALUATE))

    # A time limit also stops the trainer, and a subclass may train on without patience. So require both.
    is_out_of_patience = any(count >= stopper.early_stopping_patience for stopper, count in counts)
    if is_finished:
        _skip_loop(trainer)
    elif is_out_of_patience and _was_stopping(state):
        warn(
            f"This training has stopped early after step {state.global_step:,}, so it takes no further step. "
            "To train on, remove EarlyStoppingCallback."
        )
        _skip_loop(trainer)


def undo(trainer: Any) -> None:
    """Give the trainer back the methods that :func:`repair_start` has replaced."""
    internals.unwrap(trainer, internals.EVALUATE)
    internals.unwrap(trainer, internals.GET_BATCHES)
    for event in _EPOCH_EVENTS:
        internals.unwrap(trainer.callback_handler, event)


def must_save_wait(args: Any, state: Any, control: Any) -> bool:
    """Whether the save after this step must wait for the evaluation of the epoch, which a resume would omit.

    All ranks must call it after the same steps, because it may make a collective.
    """
    trainer = internals.calling_trainer() if control.should_save and args.eval_strategy == "epoch" else None
    if trainer is None:
        return False

    is_last_step = state.global_step >= state.max_steps
    is_interrupted = control.should_training_stop and not is_last_step  # as by a time limit, so the save is urgent
    ends_epoch = is_last_step or state.epoch % 1 == 0 or control.should_epoch_stop

    # With shards of their own, only some ranks may foresee the end of the epoch.
    vote = torch.tensor([int(ends_epoch and not is_interrupted)], device=args.device)
    return all(trainer.accelerator.gather(vote).tolist())


def _read_patience(trainer: Any) -> list[tuple[Any, int]]:
    """Return each callback for early stopping, with its evaluations without progress according to the checkpoint."""
    stoppers = [each for each in trainer.callback_handler.callbacks if isinstance(each, EarlyStoppingCallback)]
    remaining = Counter(type(stopper).__name__ for stopper in stoppers)

    counts = []
    for stopper in stoppers:
        # For several callbacks of one class, each save appends their states to a list.
        name = type(stopper).__name__
        stored = trainer.state.stateful_callbacks.get(name, [])
        states = stored if isinstance(stored, list) else [stored]
        if remaining[name] <= len(states):
            attributes = states[-remaining[name]].get("attributes", {})
            counts.append((stopper, attributes.get("early_stopping_patience_counter", 0)))
        remaining[name] -= 1
    return counts


def _was_stopping(state: Any) -> bool:
    """Whether the trainer had decided to stop when it saved the checkpoint."""
    match state.stateful_callbacks:
        case {"TrainerControl": {"args": {"should_training_stop": True}}}:
            return True
    return False


def _skip_loop(trainer: Any) -> None:
    """Give the trainer an epoch without batches or events. It reads ``should_training_stop`` only after a step."""

    def skip_event(_method: Callable[..., Any], _args: Any, _state: Any, control: Any, **_: Any) -> Any:
        control.should_training_stop = True
        control.should_save = control.should_evaluate = control.should_log = False  # a restored control has them set
        return control

    internals.wrap(trainer, internals.GET_BATCHES, lambda *_, **__: ([], None))
    for event in _EPOCH_EVENTS:
        internals.wrap(trainer.callback_handler, event, skip_event)
