"""Decides after which step a start is killed."""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass, replace

from rdzv_drill.judging.epochs import begins_epoch
from rdzv_drill.judging.starts import Start
from rdzv_drill.probe.records import Save, Update

FEW_STEPS = 3
"""The kill comes this many steps after a checkpoint."""

LONGEST_WARM_UP = 50
"""Steps that a restarted job may make before it loads its checkpoint."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Goal:
    """What a start must do before it is killed."""

    steps: int = 0
    """It makes at least this many steps after its load."""
    saved_weights: frozenset[str] = frozenset()
    """The weights in the checkpoints of earlier starts. They show the load."""
    awaits_save: bool = False
    awaits_epoch: bool = False
    """Only a save counts that follows the end of an epoch."""
    needs_optimizer: bool = False
    """Only a save counts that has the optimizer's state."""
    interrupts_save: bool = False
    most_steps: float = math.inf
    most_seconds: float = math.inf
    """Bounds of the wait for a save."""

    @property
    def to_interrupt(self) -> Save | None:
        """The earliest save in which the job is killed."""
        return Save(step=self.steps, has_optimizer=self.needs_optimizer) if self.interrupts_save else None


@dataclass(frozen=True, slots=True, kw_only=True)
class Progress:
    """How far the fastest rank of a start has come."""

    step: int = 0
    seconds: float = 0.0
    """Since the first step."""
    loaded_after: int | None = None
    epoch_ended_after: int | None = None
    last: Update | None = None

    def after(self, update: Update, goal: Goal) -> Progress:
        """Return the progress with the first update of the next step."""
        new = replace(self, step=update.step, seconds=self.seconds + update.at - (self.last or update).at, last=update)
        if self.loaded_after is None and update.state.weights in goal.saved_weights:
            return replace(new, loaded_after=self.step, epoch_ended_after=None)
        if self.epoch_ended_after is None and self.last and begins_epoch(self.last, update):
            return replace(new, epoch_ended_after=self.step)
        return new


def repeating(history: Start) -> Goal:
    """Return the goal of a start that only repeats the steps since the last checkpoint."""
    saves = set(history.saves)
    return Goal(
        steps=max(history.last_step - max(history.checkpoints, default=0), FEW_STEPS),
        saved_weights=frozenset(one.state.weights for one in history.updates if one.step - 1 in saves),
        needs_optimizer=bool(history.full_saves),
    )


def is_reached(goal: Goal, progress: Progress, saves: Sequence[int]) -> bool:
    """Whether to kill the job now. ``saves`` has the steps of the saves that count, in order."""
    step = progress.step
    if step < (progress.loaded_after or 0) + goal.steps:
        return False
    if goal.saved_weights and progress.loaded_after is None:
        return bool(saves) or step > LONGEST_WARM_UP
    if not goal.awaits_save or step >= goal.most_steps or progress.seconds >= goal.most_seconds:
        return True
    earliest = progress.epoch_ended_after if goal.awaits_epoch else goal.steps if goal.interrupts_save else 0
    if earliest is None or not (wanted := [save for save in saves if save >= earliest]):
        return False
    return step >= min(wanted[-1] + FEW_STEPS, wanted[0] + FEW_STEPS + 1)  # a job may save after each step
