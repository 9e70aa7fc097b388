"""Joins the starts of a job, the runs of its command, into one history, with which the next start is compared.

Each start counts its steps from 1. An update shows the state before its step, so the update of step 11 shows what a
save after step 10 holds.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from itertools import pairwise

from rdzv_drill.judging.starts import Start
from rdzv_drill.probe.records import State, Update


def without_warm_up(history: Start, start: Start) -> Start:
    """Drop the steps that a start has made before it loaded its checkpoint."""
    old = history.updates_by_rank()
    save_steps = set(history.save_steps)
    warm_ups = [_steps_before_load(old.get(rank, []), save_steps, new) for rank, new in start.updates_by_rank().items()]
    return _shifted(start, -min(warm_ups, default=0))


def _steps_before_load(old: Sequence[Update], save_steps: set[int], new: Sequence[Update]) -> int:
    """Return how many warm-up steps one rank has made before it loaded a checkpoint; 0 if no load is seen.

    A load shows as a sudden change to saved weights. ``old`` and ``new`` have the rank's updates before and after the
    restart, and ``save_steps`` the steps after which ``old`` has saved.
    """
    # The state in each checkpoint, and the state one step earlier. The key of both is the checkpoint's weights.
    saved: dict[str, State] = {}
    before_saved: dict[str, State] = {}
    for previous, update in pairwise(_of_first_optimizer(old)):
        follows_save = update.step - 1 in save_steps
        if follows_save:
            saved[update.state.weights] = update.state
            before_saved[update.state.weights] = previous.state

    # A load shows as a jump to saved weights. A job that starts over may reach the same weights by training, but it
    # then comes from the same state as the history did.
    jumps = []
    new_steps = _of_first_optimizer(new)  # one update for each step
    for index, update in enumerate(new_steps):
        weights = update.state.weights
        if weights not in saved:
            continue
        is_reached_by_training = index > 0 and _has_same_values(new_steps[index - 1].state, before_saved[weights])
        if not is_reached_by_training:
            jumps.append(update)
    if not jumps:
        return 0

    # Prefer a jump that also brings the saved moments. There is none if the script does not restore its optimizer.
    complete_jumps = [jump for jump in jumps if jump.state.moments == saved[jump.state.weights].moments]
    load = complete_jumps[0] if complete_jumps else jumps[0]
    return load.step - 1


def may_have_loaded_newer_save(history: Start, start: Start) -> bool:
    """Whether a restarted job has loaded a save that is newer than all recorded steps, so that none can be compared.

    Its weights and its optimizer's state (``moments``) are then new, and its first batch does not follow the last known
    checkpoint.
    """
    updates = start.updates_of_lowest_rank()
    if not updates:  # a job that has loaded a save of its last step has nothing left to do
        return True
    first = updates[0]
    old = _of_first_optimizer(history.updates_of_lowest_rank())

    has_known_weights = any(update.state.weights == first.state.weights for update in old)
    if has_known_weights:
        return False

    # Moments from the history show that the start has loaded an older save. That holds only if they change during the
    # training, which those of plain SGD do not.
    old_moments = {update.state.moments for update in old}
    do_moments_change = len(old_moments) > 1
    if do_moments_change and first.state.moments in old_moments:
        return False

    steps_with_same_batch = [update.step for update in old if update.batch.inputs == first.batch.inputs]
    step_after_checkpoint = history.checkpoint_steps[-1] + 1
    continues_at_checkpoint = steps_with_same_batch == [step_after_checkpoint]
    return not continues_at_checkpoint


def joined(history: Start, start: Start, resumed_after: int) -> Start:
    """Append a resumed run of the job to the record of its earlier runs, as if it had never been killed.

    ``resumed_after`` is the step of the checkpoint that ``start`` has loaded. If that is 10, its steps 1, 2, ... become
    11, 12, ... ``full_save_steps`` are the saves with an optimizer's state.
    """
    start = _shifted(start, resumed_after)  # number its steps as the history does

    # For the first step after the checkpoint, keep the history's update. The new start's update for that step also
    # shows the set-up of a new process, such as a new data loader.
    old_updates = [update for update in history.updates if update.step <= resumed_after + 1]
    new_updates = [update for update in start.updates if update.step > resumed_after + 1]

    old_save_steps = [step for step in history.save_steps if step <= resumed_after]
    old_full_save_steps = [step for step in history.full_save_steps if step <= resumed_after]
    return replace(
        start,
        updates=(*old_updates, *new_updates),
        save_steps=(*old_save_steps, *start.save_steps),
        full_save_steps=(*old_full_save_steps, *start.full_save_steps),
    )


def _shifted(start: Start, by: int) -> Start:
    """Renumber the steps of one run of the job by adding ``by``, and drop what then comes before step 1.

    Each run counts from 1, even if it has resumed from a checkpoint or has first made warm-up steps.
    """
    return replace(
        start,
        last_step=start.last_step + by,
        updates=tuple(replace(update, step=update.step + by) for update in start.updates if update.step + by > 0),
        save_steps=tuple(step + by for step in start.save_steps if step + by > 0),
        full_save_steps=tuple(step + by for step in start.full_save_steps if step + by > 0),
    )


def _of_first_optimizer(updates: Sequence[Update]) -> list[Update]:
    return [update for update in updates if update.optimizer == 1]


def _has_same_values(state: State, other: State) -> bool:
    return state.weights == other.weights and state.moments == other.moments
