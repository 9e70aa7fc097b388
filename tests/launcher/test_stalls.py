"""When the workers of a node count as stalled, and which pace they have."""

from __future__ import annotations

import math
from itertools import accumulate

import pytest

from rdzv_core.dynamic.machine.report import Stall
from rdzv_core.torchrun.watchers.stalls import StepTimes, furthest_step
from rdzv_core.worker.board import Slot


def running(rank: int) -> str:
    return ""


def after(timeout: float | str | None, *slots: Slot) -> StepTimes:
    steps = StepTimes(timeout)
    steps.see(dict(enumerate(slots)))
    return steps


def walk(steps: StepTimes, seconds: list[float], work: float = 0.0) -> float:
    """Let one worker make steps that take so long. Returns the time at the end."""
    for calls, at in enumerate(accumulate(seconds, initial=1.0), 1):
        steps.see({0: Slot(at=at, calls=calls, work=work)})
    return at


@pytest.mark.parametrize(
    ("timeout", "slots", "stalls_after"),
    [
        (10, [Slot(at=100, calls=5)], 110),
        (10, [Slot(at=100, calls=5), Slot(at=107, calls=5), Slot()], 117),
        (10, [Slot(at=100, calls=5), Slot(at=100, calls=5, pause=600)], 700),
        (10, [Slot(at=100, calls=5, pause=1)], 110),
        ("auto", [Slot(at=100, pause=600)], 700),
    ],
)
def test_a_node_stalls_when_the_time_of_its_last_worker_is_over(timeout, slots, stalls_after):
    assert after(timeout, *slots).stall(stalls_after, running) is None
    assert after(timeout, *slots).stall(stalls_after + 0.1, running) is not None


@pytest.mark.parametrize(
    ("timeout", "slot"),
    [(None, Slot(at=1, calls=5, pause=1)), (10, Slot()), (10, Slot(at=1, calls=1)), (10, Slot(at=1, pause=math.inf))],
    ids=["off", "silent", "first step", "endless pause"],
)
def test_these_never_stall(timeout, slot):
    assert after(timeout, slot).stall(1e9, running) is None


def test_the_suspect_has_an_odd_state_or_else_the_lowest_step_or_else_stopped_first():
    steps = after(10, *(Slot(at=at, step=step, calls=5) for at, step in [(1, 8), (3, 7), (2, 7)]))
    assert steps.stall(50, running) == Stall(rank=2, step=7, seconds=48)
    assert steps.stall(50, ["stopped", "", ""].__getitem__) == Stall(rank=0, step=8, seconds=49, state="stopped")


@pytest.mark.parametrize(
    ("seconds", "timeout"),
    [([1, 1, 1], 30), ([900, *[8] * 50], 80), ([8, 8, 100, 8], 200)],
    ids=["fast", "first", "long"],
)
def test_auto_learns_from_all_steps_and_forgets_the_first(seconds, timeout):
    steps = StepTimes("auto")
    now = walk(steps, seconds)
    assert steps.stall(now + timeout, running) is None
    assert steps.stall(now + timeout + 1, running) is not None


@pytest.mark.parametrize(("check_interval", "timeout"), [(0.1, 30), (60, 200)])
def test_auto_ends_a_hang_that_began_before_the_second_check(check_interval, timeout):
    steps = StepTimes("auto", check_interval)
    steps.see({0: Slot(at=100, calls=5)})
    assert steps.stall(100 + timeout, running) is None
    assert steps.stall(101 + timeout, running) is not None


@pytest.mark.parametrize("calls", [1, 9])
def test_auto_remembers_a_long_step_that_short_ones_follow_before_the_next_check(calls):
    steps = after("auto", Slot(at=1, calls=calls))
    for more in range(1, 9):
        steps.see({0: Slot(at=26 + more / 10, calls=calls + 20 * more)})
    assert steps.stall(27 + 36, running) is None
    assert steps.stall(27 + 51, running) is not None


@pytest.mark.parametrize("slot", [Slot(), Slot(at=100, calls=1)])
def test_a_worker_before_its_second_call_is_silent_and_hides_no_stall(slot):
    assert [after(10, slot).is_silent(seconds) for seconds in (10, 11)] == [False, True]
    assert not after(None, slot).is_silent(1e9)
    assert not after(10, slot, Slot(at=100, pause=math.inf)).is_silent(1e9)
    assert after(10, slot, Slot(at=100, calls=2)).stall(111, running) is not None


@pytest.mark.parametrize(
    ("last_round", "pause", "stalls_after"),
    [([5, 1, 1], 90, 90), ([400, 1, 1], 90, 800), ([], 90, None), ([5, 1, 1], 0, None)],
    ids=["usual", "it compiles", "first round", "no limit for the start"],
)
@pytest.mark.parametrize("calls", [1, 2])
def test_after_a_restart_the_limit_of_the_start_holds_for_the_first_steps(last_round, pause, stalls_after, calls):
    before = StepTimes("auto")
    walk(before, last_round)
    steps = StepTimes("auto", first_steps_timeout=before.first_steps_timeout)
    steps.see({0: Slot(at=50, pause=pause)})
    steps.see({0: Slot(at=100, calls=calls)})
    assert steps.stall(100 + (stalls_after or 1e9), running) is None
    assert steps.is_silent(1e9) == (stalls_after is None)
    assert stalls_after is None or steps.stall(101 + stalls_after, running) is not None


@pytest.mark.parametrize("work", [0.0, 0.5])
def test_a_worker_that_evaluates_alone_does_not_seem_slow(work):
    steps = StepTimes(None)
    for calls in range(1, 20):
        steps.see({0: Slot(at=calls, calls=calls, step=calls, work=work)})
    for calls in range(20, 99):
        steps.see({0: Slot(at=9 * calls, calls=calls, step=19)})
    assert steps.new_pace(0) == (work or 1)


@pytest.mark.parametrize("work", [0.001, 0.01])
def test_work_that_is_a_tiny_part_of_the_step_shows_no_slow_node(work):
    steps = StepTimes(None)
    walk(steps, [2] * 20, work)
    assert steps.new_pace(0) == 0.2


def test_excused_time_does_not_count():
    steps = after(10, Slot(at=100, calls=5))
    steps.excuse(500)
    assert steps.stall(510, running) is None
    assert steps.stall(511, running) is not None


def test_a_pace_is_reported_rarely_and_only_if_it_has_changed():
    steps = StepTimes(None)
    walk(steps, [2] * 5)
    assert steps.new_pace(0) is None
    walk(steps, [2] * 60)
    assert steps.new_pace(0) == 2
    walk(steps, [2] * 60, work=1.0)
    assert [steps.new_pace(59), steps.new_pace(60)] == [None, 1.0]
    walk(steps, [2] * 60, work=1.1)
    assert steps.new_pace(1000) is None


def test_a_step_that_is_no_number_is_ignored():
    assert furthest_step([Slot(step=math.nan), Slot(step=math.inf), Slot()]) is None
    assert furthest_step([Slot(step=3), Slot(step=0)]) == 3
