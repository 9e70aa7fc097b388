"""Decides after which step the drill kills a start, which is one run of the job's command."""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace

from rdzv_drill.judging.epochs import epoch_starts
from rdzv_drill.judging.starts import Start
from rdzv_drill.probe.records import Save, Update

FEW_STEPS = 3
"""The kill comes this many steps after a checkpoint."""

LONGEST_DELAY = 50
"""Steps to wait for a restarted job to load its checkpoint, and for an optimizer that rarely steps."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Goal:
    """What a start must do before it is killed."""

    steps: int = 0
    """It makes at least this many steps after its load."""
    saved_weights: Mapping[str, int] = field(default_factory=dict)
    """For the weights of each earlier checkpoint, the step that began with them. Empty for the first start."""
    without_load: Goal | None = None
    """What to do instead if the job starts over."""
    optimizers: int = 0
    """How many the job has."""
    awaits_save: bool = False
    awaits_epoch: bool = False
    """Only a save counts that follows the end of an epoch."""
    needs_optimizer: bool = False
    """Only a save counts that has the optimizer's state."""
    interrupts_save: bool = False
    most_steps: float = math.inf
    most_seconds: float = math.inf
    """After so many steps or seconds, the job is killed even if it has not saved."""

    @property
    def to_interrupt(self) -> Save | None:
        """The earliest save in which the job is killed."""
        return Save(step=self.steps, has_optimizer=self.needs_optimizer) if self.interrupts_save else None


@dataclass(frozen=True, slots=True, kw_only=True)
class Progress:
    """How far the fastest rank of a start has come."""

    step: int = 0
    turn: int = 0
    """Unlike the step, it grows with the update of each optimizer."""
    began: float | None = None
    seconds: float = 0.0
    """Since the first step."""
    loaded_after: int | None = None
    """The steps that it had made when it loaded its checkpoint; None until a load is seen."""
    epoch_ended_after: int | None = None
    last_steps: Mapping[int, int] = field(default_factory=dict)
    """Of each optimizer."""
    served: tuple[Update, ...] = ()
    """The last updates that got a batch from a loader."""

    def after(self, update: Update, goal: Goal) -> Progress:
        """Return the progress after one more optimizer update.

        Also note when the job has loaded a checkpoint, which shows in its weights, and when an epoch has ended.
        """
        step = update.step
        began = self.began or update.at
        served = self.served
        if update.batch.deliveries:  # it has got a batch from a data loader
            served = (*served[-2:], update)  # epoch_starts() needs the last three
        new = replace(
            self,
            step=step,
            turn=update.turn,
            began=began,
            seconds=update.at - began,
            served=served,
            last_steps={**self.last_steps, update.optimizer: step},
        )

        # Saved weights show a load if they appear in another step than before. A job that starts over may reach the
        # same weights by training, but then in the same step.
        step_with_these_weights = goal.saved_weights.get(update.state.weights)
        shows_load = step_with_these_weights is not None and step_with_these_weights != step
        if self.loaded_after is None and shows_load:
            # Forget an epoch that has ended before the load, while the script was warming up.
            return replace(new, loaded_after=step - 1, epoch_ended_after=None)

        if self.epoch_ended_after is None and _begins_epoch(update, served):
            return replace(new, epoch_ended_after=step - 1)
        return new


def _begins_epoch(update: Update, recent: Sequence[Update]) -> bool:
    return any(first is update for _, first in epoch_starts(recent))


def repeating(history: Start) -> Goal:
    """Return the goal for a restart that only repeats the steps since the last checkpoint, at least ``FEW_STEPS``.

    The goal has the weights of earlier saves, by which a load is recognized. An update shows the weights before its
    step, so they come from the step after each save.
    """
    saves = set(history.saves)
    return Goal(
        steps=max(history.last_step - max(history.checkpoints, default=0), FEW_STEPS),
        saved_weights={update.state.weights: update.step for update in history.updates if update.step - 1 in saves},
        optimizers=max((update.optimizer for update in history.updates), default=0),
        needs_optimizer=bool(history.full_saves),
    )


def is_reached(goal: Goal, progress: Progress, saves: Sequence[int], *, is_in_background: bool = False) -> bool:
    """Whether to kill the job now. ``saves`` has the steps of the saves that count, in order."""
    step = progress.step
    steps_since_load = step - (progress.loaded_after or 0)  # without a load, all steps count
    if steps_since_load < goal.steps:
        return False

    # A restarted job that has loaded no checkpoint may still be warming up, so give it some time. If it saves, it is
    # training, and has started over.
    is_restart = bool(goal.saved_weights)  # only a restart has the weights of earlier saves to look for
    if is_restart and progress.loaded_after is None:
        return bool(saves) or step > LONGEST_DELAY

    if not goal.awaits_save:
        return True
    if step >= goal.most_steps or progress.seconds >= goal.most_seconds:
        return True

    wanted = _wanted_saves(goal, progress, saves)
    # Wait for a second save in two cases. A background save may be marked as complete only when the next one begins.
    # And if the drill has failed to interrupt the first save, it tries again at the second.
    if is_in_background or goal.interrupts_save:
        wanted = wanted[1:]
    if not wanted:
        return False

    # Kill the job a few steps after its latest save. A job that saves after each step never gets that far, so also
    # count from its earliest save. That count allows one step more, so with a single save the first test decides.
    is_past_latest = step >= wanted[-1] + FEW_STEPS
    is_past_earliest = step > wanted[0] + FEW_STEPS
    return is_past_latest or is_past_earliest


def _wanted_saves(goal: Goal, progress: Progress, saves: Sequence[int]) -> list[int]:
    """Return the steps of the saves that come late enough for the kill to follow them.

    If the goal awaits an epoch, they count from that epoch's end. If it interrupts a save, they count from
    ``goal.steps``, the earliest step at which a save is interrupted.
    """
    if goal.awaits_epoch:
        if progress.epoch_ended_after is None:
            return []
        earliest = progress.epoch_ended_after
    elif goal.interrupts_save:
        earliest = goal.steps
    else:
        earliest = 0
    return [save for save in saves if save >= earliest]


def has_used_each_optimizer(goal: Goal, progress: Progress, saves: Sequence[int]) -> bool:
    """Whether each optimizer has made an update since the last save. Only an update shows its state."""
    steps = progress.last_steps.values()
    return len(steps) >= goal.optimizers and min(steps) > max(saves, default=0)
