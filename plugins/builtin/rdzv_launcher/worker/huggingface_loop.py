"""Finishes the step in which the ``Trainer`` of Transformers has saved for a notice.

A resumed trainer begins with the next step. It would omit a due evaluation and the end of an epoch, and would train
beyond its last step. This module needs private methods of the trainer to make up for that.
"""

from __future__ import annotations

import os
from collections.abc import Mapping
from dataclasses import asdict, dataclass, fields
from tempfile import TemporaryDirectory
from typing import Any

from rdzv_launcher.worker.interception import replace_once, skip_once
from rdzv_launcher.worker.missing_values import tolerate_missing_values


@dataclass(frozen=True, slots=True, kw_only=True)
class Unfinished:
    """How far the trainer was after its step. The callback stores it in the checkpoint for a notice."""

    owes_evaluation: bool
    was_evaluating: bool
    has_ended_epoch: bool
    patience: list[int]
    """What :func:`used_patience` returned before the evaluation that is owed."""

    def stored(self) -> dict[str, Any]:
        """Return plain values, which load without rdzv-core."""
        return asdict(self)

    @classmethod
    def read(cls, stored: object) -> Unfinished | None:
        """Read what :meth:`stored` has returned; None for anything else."""
        names = {one.name for one in fields(cls)}
        if not isinstance(stored, dict) or names - stored.keys():
            return None
        return cls(**{name: stored[name] for name in names})


def used_patience(trainer: Any) -> list[int]:
    """Return the evaluations without an improvement, for each callback that stops early."""
    return [stopper.early_stopping_patience_counter for stopper in _stoppers(trainer)]


def can_finish(trainer: Any) -> bool:
    """Whether this version of the trainer has the methods that :func:`finish` calls."""
    names = ("_evaluate", "_determine_best_metric", "_get_output_dir", "_load_rng_state", "_save_rng_state")
    return all(hasattr(trainer, name) for name in names)


def finish(trainer: Any, unfinished: Unfinished, call: Mapping[str, Any]) -> None:
    """Do what was due after the step of the checkpoint. ``call`` has the arguments of ``train()``.

    It saves nothing, because a kill would then damage the newest checkpoint. Each resume from that does all this anew.
    """
    args, state = trainer.args, trainer.state
    for stopper, used in zip(_stoppers(trainer), unfinished.patience, strict=False):
        stopper.early_stopping_patience_counter = used  # by default, the trainer forgets it
    with tolerate_missing_values(trainer.callback_handler.callbacks, "on_epoch_end", "on_evaluate", "on_log"):
        if unfinished.owes_evaluation:
            _evaluate(trainer, unfinished, call)
        if state.global_step >= state.max_steps:
            trainer.control.should_training_stop = True
        if not unfinished.has_ended_epoch and (trainer.control.should_training_stop or state.epoch % 1 == 0):
            trainer.control = trainer.callback_handler.on_epoch_end(args, state, trainer.control)
            if trainer.control.should_evaluate and not unfinished.owes_evaluation:
                _evaluate(trainer, unfinished, call)
    if getattr(args, "eval_on_start", False):
        skip_once(trainer, "_evaluate")
    if trainer.control.should_training_stop:  # the trainer looks at it only after a step
        skip_once(trainer, "_run_epoch")


def _evaluate(trainer: Any, unfinished: Unfinished, call: Mapping[str, Any]) -> None:
    state, trial, checkpoint = trainer.state, call.get("trial"), call.get("resume_from_checkpoint")
    while state.log_history and _is_evaluation(state.log_history[-1], state.global_step):
        state.log_history.pop()  # the first ones of several datasets
    trainer._load_rng_state(checkpoint)
    metrics = trainer._evaluate(trial, call.get("ignore_keys_for_eval"))
    if trainer._determine_best_metric(metrics=metrics, trial=trial) and trainer.args.save_strategy != "no":
        # save_total_limit spares the best checkpoint only under the path that the trainer gives it.
        own = os.path.join(trainer._get_output_dir(trial), f"checkpoint-{state.global_step}")
        state.best_model_checkpoint = own if os.path.isdir(own) else str(checkpoint)
    if not unfinished.was_evaluating:
        _keep_random_state(trainer)


def _keep_random_state(trainer: Any) -> None:
    """An evaluation draws a seed when it begins. The trainer would go back to the state before that."""
    folder = TemporaryDirectory()
    trainer._save_rng_state(folder.name)

    def load(_checkpoint: str) -> None:
        with folder:
            trainer._load_rng_state(folder.name)

    replace_once(trainer, "_load_rng_state", load)


def _is_evaluation(row: Mapping[str, Any], step: int) -> bool:
    return row.get("step") == step and any(name.startswith("eval_") for name in row)


def _stoppers(trainer: Any) -> list[Any]:
    return [one for one in trainer.callback_handler.callbacks if hasattr(one, "early_stopping_patience_counter")]
