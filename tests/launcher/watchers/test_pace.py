"""Which pace the workers of a node have."""

from __future__ import annotations

from typing import Any

import pytest

from rdzv_engine.for_launcher import WorkersPaced
from rdzv_launcher.rules.signs import WorkerSigns
from rdzv_launcher.watchers.pace import Pace
from tests.launcher.scenes import begun, look


def walk(pace: Pace, steps: int, *, now: float = 0.0, work: float = 0.0, pause: float = 0.0, **more: Any) -> list:
    """Let one worker make steps of 2 s. All looks are at the same time, which decides only whether a report is due."""
    all_signs = (
        WorkerSigns(progress_called_at=2 * n, progress_count=n, work_seconds=work, last_pause_ends_at=2 * n + pause)
        for n in range(1, steps + 2)
    )
    return [action for signs in all_signs for action in look(pace, now, signs, **more)]


def test_a_pace_is_reported_rarely_and_only_if_it_has_changed():
    pace = begun(Pace)
    assert walk(pace, 5) == []
    assert walk(pace, 60) == [WorkersPaced(2)]
    assert walk(pace, 60, now=59, work=1.0) == []
    assert walk(pace, 0, now=60) == [WorkersPaced(1.0)]
    assert walk(pace, 60, now=1000, work=1.1) == []


@pytest.mark.parametrize("work", [0.001, 0.01])
def test_tiny_work_times_are_raised_to_a_minimum_share_of_the_step(work: float):
    assert walk(begun(Pace), 20, work=work) == [WorkersPaced(0.2)]


@pytest.mark.parametrize("why", [{"pause": 60}, {"timers_reset_at": 1000}], ids=["pauses", "a suspension"])
def test_steps_with_a_pause_or_a_suspension_are_not_timed(why: dict[str, float]):
    assert walk(begun(Pace), 20, **why) == []


@pytest.mark.parametrize("work", [0.0, 0.5])
def test_a_worker_that_evaluates_alone_does_not_seem_slow(work: float):
    pace = begun(Pace)
    trains = [
        WorkerSigns(progress_called_at=calls, progress_count=calls, step=calls, work_seconds=work)
        for calls in range(1, 20)
    ]
    evaluates = [WorkerSigns(progress_called_at=9 * calls, progress_count=calls, step=19) for calls in range(20, 99)]
    actions = [action for signs in trains + evaluates for action in look(pace, signs.progress_called_at, signs)]
    assert actions == [WorkersPaced(work or 1)]


def test_the_slowest_worker_gives_the_pace():
    pace, actions = begun(Pace), []
    for calls in range(1, 20):
        actions += look(
            pace,
            calls,
            *(
                WorkerSigns(progress_called_at=calls, progress_count=calls, work_seconds=work)
                for work in (0.3, 0.8, 0.5)
            ),
        )
    assert actions == [WorkersPaced(0.8)]
