"""Keeps a training stopped that ``EarlyStopping`` has stopped. Lightning forgets that, and would train on."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any

from rdzv_training.lightning.resume import private
from rdzv_training.lightning.resume.private import Wrappers


class EarlyStops:
    """Notes which rules have stopped the training. A stop with another cause, such as a time limit, is not kept."""

    def __init__(self, trainer: Any) -> None:
        """Read the script's rules. Lightning replaces their patience when it loads a checkpoint."""
        self._trainer = trainer
        self._stoppers = [(each, each.patience, _describe_rule(each)) for each in trainer.early_stopping_callbacks]
        self.fired_rules: list[str] = []

    def watch(self, wrappers: Wrappers) -> None:
        """From now on, note each stop."""
        for stopper, _, rule in self._stoppers:
            wrappers.wrap(stopper, private.CHECK_FOR_STOP, partial(self._check, rule))

    def resume(self, fired_rules: list[str] | None) -> None:
        """Stop again, unless the script has changed or removed each rule that had stopped the training.

        ``fired_rules`` is None if the checkpoint does not say. The count of bad validations then decides.
        """
        for stopper, patience, rule in self._stoppers:
            stopper.patience = patience
            has_run_out = stopper.wait_count >= max(1, patience)
            has_fired = has_run_out if fired_rules is None else rule in fired_rules
            if has_fired:
                self.fired_rules.append(rule)

        if self.fired_rules:
            self._trainer.should_stop = True

    def _check(self, rule: str, check: Callable[[Any], None], trainer: Any) -> None:
        was_stopping = trainer.should_stop
        trainer.should_stop = False  # or the verdict of this rule would not show
        try:
            check(trainer)
            if trainer.should_stop and rule not in self.fired_rules:
                self.fired_rules.append(rule)
        finally:
            trainer.should_stop = trainer.should_stop or was_stopping


def _describe_rule(stopper: Any) -> str:
    names = ("monitor", "mode", "patience", "min_delta", "stopping_threshold", "divergence_threshold", "check_finite")
    return " ".join(f"{name}={getattr(stopper, name)}" for name in names)
