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

MOST_STEPS_TO_WAIT = 50
"""Steps to wait for a restarted job to load its checkpoint, and for an optimizer that rarely steps."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Goal:
    """What a start must do before it is killed."""

    fewest_steps: int = 0
    """It makes at least this many steps after its load."""
    step_by_saved_weights: Mapping[str, int] = field(default_factory=dict)
    """For the weights of each earlier checkpoint, the step that began with them. Empty for the first start."""
    fallback_without_load: Goal | None = None
    """What to do instead if the job starts over."""
    optimizer_count: int = 0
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
        return Save(step=self.fewest_steps, has_optimizer=self.needs_optimizer) if self.interrupts_save else None


@dataclass(frozen=True, slots=True, kw_only=True)
class Progress:
    """How far the fastest rank of a start has come."""

    step: int = 0
    turn: int = 0
    """Unlike the step, it grows with the update of each optimizer."""
    began: float | None = None
    seconds: float = 0.0
    """Since the first step."""
    steps_before_load: int | None = None
    """The steps that it had made when it loaded its checkpoint; None until a load is seen."""
    epoch_ended_after: int | None = None
    last_step_by_optimizer: Mapping[int, int] = field(default_factory=dict)
    last_updates_with_delivery: tuple[Update, ...] = ()

    def after(self, update: Update, goal: Goal) -> Progress:
        """Return the progress after one more optimizer update.

        Also note when the job has loaded a checkpoint, which shows in its weights, and when an epoch has ended.
        """
        step = update.step
        began = self.began or update.at
        with_delivery = self.last_updates_with_delivery
        if update.batch.deliveries:  # it has got a batch from a data loader
            with_delivery = (*with_delivery[-2:], update)  # epoch_starts() needs the last three
        new = replace(
            self,
            step=step,
            turn=update.turn,
            began=began,
            seconds=update.at - began,
            last_updates_with_delivery=with_delivery,
            last_step_by_optimizer={**self.last_step_by_optimizer, update.optimizer: step},
        )

        # Saved weights show a load if they appear in another step than before. A job that starts over may reach the
        # same weights by training, but then in the same step.
        step_with_these_weights = goal.step_by_saved_weights.get(update.state.weights)
        shows_load = step_with_these_weights is not None and step_with_these_weights != step
        if self.steps_before_load is None and shows_load:
            # Forget an epoch that has ended before the load, while the script was warming up.
            return replace(new, steps_before_load=step - 1, epoch_ended_after=None)

        if self.epoch_ended_after is None and _begins_epoch(update, with_delivery):
            return replace(new, epoch_ended_after=step - 1)
        return new


def _begins_epoch(update: Update, recent: Sequence[Update]) -> bool:
    return any(first is update for _, first in epoch_starts(recent))


def goal_of_repetition(history: Start) -> Goal:
    """Return the goal for a restart that only repeats the steps since the last checkpoint, at least ``FEW_STEPS``.

    The goal has the weights of earlier saves, by which a load is recognized. An update shows the weights before its
    step, so they come from the step after each save.
    """
    save_steps = set(history.save_steps)
    return Goal(
        fewest_steps=max(history.last_step - max(history.checkpoint_steps, default=0), FEW_STEPS),
        step_by_saved_weights={
            update.state.weights: update.step for update in history.updates if update.step - 1 in save_steps
        },
        optimizer_count=max((update.optimizer for update in history.updates), default=0),
        needs_optimizer=bool(history.full_save_steps),
    )


def is_reached(goal: Goal, progress: Progress, save_steps: Sequence[int], *, is_in_background: bool = False) -> bool:
    """Whether to kill the job now. ``save_steps`` has the saves that count, in order."""
    step = progress.step
    steps_since_load = step - (progress.steps_before_load or 0)  # without a load, all steps count
    if steps_since_load < goal.fewest_steps:
        return False

    # A restarted job that has loaded no checkpoint may still be warming up, so give it some time. If it saves, it is
    # training, and has started over.
    is_restart = bool(goal.step_by_saved_weights)  # only a restart has the weights of earlier saves to look for
    if is_restart and progress.steps_before_load is None:
        return bool(save_steps) or step > MOST_STEPS_TO_WAIT

    if not goal.awaits_save:
        return True
    if step >= goal.most_steps or progress.seconds >= goal.most_seconds:
        return True

    wanted = _wanted_saves(goal, progress, save_steps)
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


def _wanted_saves(goal: Goal, progress: Progress, save_steps: Sequence[int]) -> list[int]:
    """Return the steps of the saves that come late enough for the kill to follow them.

    If the goal awaits an epoch, they count from that epoch's end. If it interrupts a save, they count from
    ``goal.fewest_steps``, the earliest step at which a save is interrupted.
    """
    if goal.awaits_epoch:
        if progress.epoch_ended_after is None:
            return []
        earliest = progress.epoch_ended_after
    elif goal.interrupts_save:
        earliest = goal.fewest_steps
    else:
        earliest = 0
    return [save for save in save_steps if save >= earliest]


def has_used_each_optimizer(goal: Goal, progress: Progress, save_steps: Sequence[int]) -> bool:
    """Whether each optimizer has made an update since the last save. Only an update shows its state."""
    steps = progress.last_step_by_optimizer.values()
    return len(steps) >= goal.optimizer_count and min(steps) > max(save_steps, default=0)
