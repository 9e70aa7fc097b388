"""Finishes the step in which Lightning has saved for a notice.

A resumed trainer omits a due validation, and does not update plateau schedules in its first epoch. This module needs
private parts of Lightning's loops to make up for that. There, ``advance()`` trains a batch, and ``on_advance_end()``
validates.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from functools import partial
from typing import Any

from rdzv_launcher.worker.interception import replace_once, skip_once, withdraw_all
from rdzv_launcher.worker.missing_values import tolerate_missing_values

_AROUND_VALIDATION = (
    "on_validation_start",
    "on_validation_epoch_start",
    "on_validation_epoch_end",
    "on_validation_end",
)


def can_finish(trainer: Any) -> bool:
    """Whether this version of Lightning has the loops that this module knows: 2.5 is the first."""
    loop, names = trainer.fit_loop.epoch_loop, ("on_iteration_done", "_should_check_val_fx", "_is_training_done")
    return all(hasattr(type(loop), name) for name in names) and hasattr(loop, "_results")


def after_batch(trainer: Any, act: Callable[[bool], None]) -> None:
    """Call ``act`` when all callbacks and the module have ended this batch. It is told whether a validation follows."""
    loop = trainer.fit_loop.epoch_loop

    def on_advance_end(fetcher: Any) -> None:
        act(trainer.strategy.broadcast(loop._should_check_val_fx(fetcher)))  # it may depend on a clock
        loop.on_advance_end(fetcher)

    replace_once(loop, "on_advance_end", on_advance_end)


def ends_epoch(trainer: Any) -> bool:
    """Whether the epoch has had its last batch."""
    return bool(trainer.fit_loop.epoch_loop._is_training_done or trainer.should_stop)


def describe(trainer: Any, *, owes_validation: bool) -> dict[str, Any]:
    """Return what :func:`finish` needs. Lightning saves no metrics, but schedules and callbacks may ask for them."""
    metrics = dict(trainer.callback_metrics)
    if ends_epoch(trainer):
        metrics |= trainer.fit_loop.epoch_loop._results.metrics(on_step=False)["callback"]
    tensors = {name: value.detach().cpu() for name, value in metrics.items() if hasattr(value, "detach")}
    return {"owes_validation": owes_validation, "metrics": tensors}


def finish(trainer: Any, unfinished: Mapping[str, Any]) -> None:
    """While the checkpoint loads: let the loop begin where it was, after a batch and before its validation."""
    fit, loop = trainer.fit_loop, trainer.fit_loop.epoch_loop
    max_steps = loop.max_steps

    def run() -> None:
        if trainer.global_step == max_steps:
            loop.max_steps += 1  # or Lightning would not enter its loop
        try:
            fit.run()
        finally:
            loop.max_steps = max_steps
            withdraw_all(fit)
            withdraw_all(loop)

    def advance(_fetcher: Any) -> None:
        loop.max_steps = max_steps
        fit.on_iteration_done()  # from here on, both act as if there had been no restart
        loop.val_loop.on_iteration_done()
        device = trainer.strategy.root_device
        trainer.callback_metrics.update({name: value.to(device) for name, value in unfinished["metrics"].items()})
        skip_once(loop, "_should_check_val_fx", unfinished["owes_validation"] and trainer.enable_validation)
        replace_once(loop, "on_advance_end", validate)
        replace_once(fit, "on_advance_end", partial(end_epoch, trainer.global_step))

    def validate(fetcher: Any) -> None:
        with tolerate_missing_values(_hook_owners(trainer), *_AROUND_VALIDATION):
            loop.on_advance_end(fetcher)

    def end_epoch(first_step: int) -> None:
        if trainer.global_step == first_step:
            _end_epoch_without_batches(trainer)
        else:
            fit.on_advance_end()

    replace_once(fit, "run", run)
    replace_once(loop, "advance", advance)


def _end_epoch_without_batches(trainer: Any) -> None:
    """A plateau schedule may monitor a value that a hook cannot log now. Unless it is strict, Lightning only warns."""
    schedules = [schedule for schedule in trainer.lr_scheduler_configs if schedule.strict]
    for schedule in schedules:
        schedule.strict = False
    try:
        with tolerate_missing_values(_hook_owners(trainer), "on_train_epoch_end"):
            trainer.fit_loop.on_advance_end()
    finally:
        for schedule in schedules:
            schedule.strict = True


def _hook_owners(trainer: Any) -> list[Any]:
    return [trainer.lightning_module, *trainer.callbacks]
