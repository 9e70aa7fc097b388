"""Joins the starts of a job into one history, which is the reference for the next start."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from itertools import pairwise

from rdzv_drill.judging.starts import Start
from rdzv_drill.probe.records import Update


def without_warm_up(history: Start, start: Start) -> Start:
    """Drop the steps that a start has made before it loaded its checkpoint."""
    old, saves = history.by_rank(), set(history.saves)
    steps = (_steps_before_load(old.get(rank, []), saves, new) for rank, new in start.by_rank().items())
    return _shifted(start, -min(steps, default=0))


def _steps_before_load(old: Sequence[Update], saves: set[int], new: Sequence[Update]) -> int:
    """A load is a jump to a saved state. A job that starts over may reach that state too, but from the one before."""
    old, new = ([one for one in updates if one.optimizer == 1] for updates in (old, new))
    saved = [(before.state, one.state) for before, one in pairwise(old) if one.step - 1 in saves]
    led_to = {state.weights: (before.weights, before.moments) for before, state in saved}
    moments = {state.weights: state.moments for _, state in saved}
    jumps = [one for one in new[:1] if one.state.weights in led_to] + [
        one
        for before, one in pairwise(new)
        if led_to.get(one.state.weights) not in (None, (before.state.weights, before.state.moments))
    ]
    load = max(jumps, key=lambda one: one.state.moments == moments[one.state.weights], default=None)
    return load.step - 1 if load else 0


def is_beyond(history: Start, start: Start) -> bool:
    """Whether a start has loaded a save that is newer than the history, so that no step can be compared.

    Its weights and its optimizer's state are then new, and its first batch does not follow the last known checkpoint.
    """
    old = [one for one in history.of_one_rank() if one.optimizer == 1]
    moments = {one.state.moments for one in old}
    return not any(
        any(one.state.weights == new.state.weights for one in old)
        or {new.state.moments} < moments
        or [one.step - 1 for one in old if one.batch.inputs == new.batch.inputs] == [history.checkpoints[-1]]
        for new in start.of_one_rank()[:1]
    )


def joined(history: Start, start: Start, resumed_after: int) -> Start:
    """Return the history up to the checkpoint, continued by the start that has loaded it."""
    start = _shifted(start, resumed_after)
    # The first step keeps its first run: its repetition also shows the set-up of the process, such as a new loader.
    kept = (one for one in history.updates if one.step <= resumed_after + 1)
    return replace(
        start,
        updates=(*kept, *(one for one in start.updates if one.step > resumed_after + 1)),
        saves=(*(step for step in history.saves if step <= resumed_after), *start.saves),
        full_saves=(*(step for step in history.full_saves if step <= resumed_after), *start.full_saves),
    )


def _shifted(start: Start, by: int) -> Start:
    return replace(
        start,
        last_step=start.last_step + by,
        updates=tuple(replace(one, step=one.step + by) for one in start.updates if one.step + by > 0),
        saves=tuple(step + by for step in start.saves if step + by > 0),
        full_saves=tuple(step + by for step in start.full_saves if step + by > 0),
    )
