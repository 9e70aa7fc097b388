"""When the workers of a node count as stalled."""

from __future__ import annotations

import math
from copy import deepcopy
from itertools import accumulate
from typing import Any

import pytest

from rdzv_engine.for_launcher import Place, Restart, Stall, WorkersStalled
from rdzv_launcher.rules.signs import WorkerSigns
from rdzv_launcher.watchers.interface import Round
from rdzv_launcher.watchers.stalls import Stalls
from tests.launcher.scenes import begun, look, said, snapshot, unsaid

HEALTHY, SILENT, JUST_ENDED = (
    WorkersStalled(None),
    WorkersStalled(None, silent=True),
    WorkersStalled(None, just_ended=True),
)


def stepped(at: float, calls: int = 5, *, pause: float = 0.0, **more: Any) -> WorkerSigns:
    pauses = dict.fromkeys(("own_pause_ends_at", "last_pause_ends_at"), at + pause) if pause else {}
    return WorkerSigns(progress_called_at=at, progress_count=calls, **pauses, **more)


def news(stalls: Stalls, now: float, *workers: WorkerSigns, **more: Any) -> WorkersStalled:
    """What a watcher that has reported nothing would report now. It is left as it is."""
    return next(iter(unsaid(look(deepcopy(stalls), now, *workers, **more))), HEALTHY)


def stalls_after(seconds: float, stalls: Stalls, *workers: WorkerSigns, **more: Any) -> bool:
    early, late = (news(stalls, now, *workers, **more).stall for now in (seconds, seconds + 0.1))
    return early is None and late is not None


def walk(stalls: Stalls, seconds: list[float]) -> WorkerSigns:
    """Let one worker make steps that take so long."""
    for calls, at in enumerate(accumulate(seconds, initial=1.0), 1):
        look(stalls, at, signs := stepped(at, calls))
    return signs


@pytest.mark.parametrize(
    ("timeout", "workers", "end"),
    [
        pytest.param(10, [stepped(100)], 110, id="one worker"),
        pytest.param(10, [stepped(100), stepped(107), WorkerSigns()], 117, id="the last of several"),
        pytest.param(10, [stepped(100), stepped(100, pause=600)], 700, id="a pause"),
        pytest.param(10, [stepped(100, last_pause_ends_at=700)], 700, id="a callback's pause"),
        pytest.param(
            10, [stepped(100, last_pause_ends_at=120, own_pause_ends_at=700)], 700, id="it cuts no pause short"
        ),
        pytest.param(10, [stepped(100, pause=1)], 110, id="a short pause"),
        pytest.param("auto", [stepped(100, 0, pause=600)], 700, id="a pause before the first step"),
        pytest.param(
            10,
            [stepped(100, last_collective_sign_at=109, ran_python_at=109, wrote_at=109, unwatchable_at=109)],
            110,
            id="work is no step",
        ),
        pytest.param(
            10, [stepped(100), stepped(100, program_ended_at=200)], 210, id="it may have waited for one that ended"
        ),
    ],
)
def test_a_node_stalls_when_the_time_of_its_last_worker_is_over(timeout, workers, end):
    assert stalls_after(end, begun(Stalls, stall_timeout=timeout), *workers)


@pytest.mark.parametrize(
    ("timeout", "signs"),
    [
        pytest.param(None, stepped(1, pause=1), id="off"),
        pytest.param(10, WorkerSigns(), id="silent"),
        pytest.param(10, stepped(1, 1), id="first step"),
        pytest.param(10, stepped(1, 0, pause=math.inf), id="endless pause"),
        pytest.param(10, stepped(1, program_ended_at=2), id="ended"),
    ],
)
def test_no_stall_without_the_option_or_for_a_starting_paused_or_ended_worker(timeout, signs):
    assert news(begun(Stalls, stall_timeout=timeout), 1e9, signs).stall is None


@pytest.mark.parametrize(
    ("state", "stall"),
    [("", Stall(rank=2, step=7, seconds=48)), ("odd", Stall(rank=0, step=8, seconds=49, state="odd"))],
)
def test_stall_suspect_is_chosen_by_process_state_then_lowest_step_then_earliest_stop(state, stall):
    workers = (
        stepped(1, step=8, odd_state=state),
        stepped(3, step=7),
        stepped(2, step=7),
        stepped(1, step=2, program_ended_at=5),
    )
    assert news(begun(Stalls, stall_timeout=10), 50, *workers).stall == stall


@pytest.mark.parametrize(
    ("seconds", "timeout"),
    [([1, 1, 1], 30), ([900, *[8] * 50], 80), ([8, 8, 100, 8], 200)],
    ids=["fast", "first", "long"],
)
def test_auto_timeout_adapts_to_step_durations_and_forgets_the_first_steps(seconds, timeout):
    stalls = begun(Stalls, stall_timeout="auto")
    signs = walk(stalls, seconds)
    assert stalls_after(signs.progress_called_at + timeout, stalls, signs)


@pytest.mark.parametrize(("check_interval", "timeout"), [(0.1, 30), (60, 200)])
def test_auto_timeout_detects_a_hang_that_began_before_the_second_check(check_interval, timeout):
    stalls = begun(Stalls, Round(check_interval=check_interval), stall_timeout="auto")
    assert stalls_after(100 + timeout, stalls, stepped(100))


@pytest.mark.parametrize("calls", [1, 9])
def test_auto_timeout_remembers_a_long_step_followed_by_short_ones(calls):
    stalls = begun(Stalls, stall_timeout="auto")
    look(stalls, 1, stepped(1, calls))
    for more in range(1, 9):
        look(stalls, 27, signs := stepped(26 + more / 10, calls + 20 * more))
    assert news(stalls, 27 + 36, signs).stall is None
    assert news(stalls, 27 + 51, signs).stall is not None


@pytest.mark.parametrize("signs", [WorkerSigns(), stepped(1, 1)])
def test_worker_before_its_second_progress_call_neither_stalls_nor_hides_a_stall(signs):
    stalls = begun(Stalls, stall_timeout=10)
    assert [news(stalls, now, signs) for now in (10, 11)] == [HEALTHY, SILENT]
    assert news(begun(Stalls), 1e9, signs) == HEALTHY
    assert news(stalls, 1e9, signs, stepped(100, 0, pause=math.inf)) == HEALTHY
    assert stalls_after(110, stalls, signs, stepped(100, 2))


@pytest.mark.parametrize(
    ("last_round", "pause", "limit"),
    [([5, 1, 1], 90, 90), ([400, 1, 1], 90, 800), ([], 90, None), ([5, 1, 1], 0, None)],
    ids=["usual", "it compiles", "first round", "no limit for the start"],
)
@pytest.mark.parametrize("calls", [1, 2])
def test_first_steps_after_a_restart_get_the_startup_timeout(last_round, pause, limit, calls):
    stalls = begun(Stalls, stall_timeout="auto")
    list(stalls.end(snapshot(500, walk(stalls, last_round))))
    stalls.begin(Round(number=2))
    look(stalls, 1, stepped(1, 0, pause=pause))
    if limit is None:
        assert news(stalls, 1e9, stepped(100, calls)) == SILENT
    else:
        assert stalls_after(100 + limit, stalls, stepped(100, calls))


def test_stall_timer_restarts_after_a_suspension_or_a_notice():
    assert stalls_after(510, begun(Stalls, stall_timeout=10), stepped(100), timers_reset_at=500)


def test_a_stall_is_reported_once_and_taken_back():
    stalls = begun(Stalls, stall_timeout=10)
    actions = look(stalls, 111, stepped(100, step=4000))
    assert unsaid(actions) == [WorkersStalled(Stall(rank=0, step=4000, seconds=11))]
    assert "step 4,000 for 11 s" in said(actions)
    assert look(stalls, 112, stepped(100, step=4000)) == []
    assert unsaid(look(stalls, 113, stepped(113))) == [HEALTHY]


def test_exited_worker_is_reported_as_just_ended_and_after_the_timeout_as_silent():
    stalls, signs = begun(Stalls, stall_timeout=10), stepped(100, program_ended_at=105, has_exited=True)
    assert [look(stalls, now, signs) for now in (105, 115, 116)] == [[JUST_ENDED], [], [SILENT]]


@pytest.mark.parametrize(
    ("signs", "restart", "needs_stacks"),
    [
        pytest.param(stepped(1), Restart.LOSS, True, id="stalled"),
        pytest.param(WorkerSigns(), Restart.STALL, True, id="silent, while others have stalled"),
        pytest.param(WorkerSigns(), Restart.LOSS, False, id="silent"),
        pytest.param(stepped(50), Restart.STALL, False, id="healthy"),
    ],
)
def test_stacks_are_collected_from_workers_that_stalled_or_were_silent_in_a_stall(signs, restart, needs_stacks):
    stalls = begun(Stalls, stall_timeout=10)
    look(stalls, 50, signs)
    assert stalls.needs_stacks(snapshot(50, signs, restart=restart)) == needs_stacks


def test_final_stall_report_includes_stack_locations():
    place = Place(rank=0, where="main (train.py:7)")
    actions = begun(Stalls, stall_timeout=10).explain(snapshot(50, stepped(1, step=3)), {0: place})
    assert list(actions) == [WorkersStalled(Stall(rank=0, step=3, seconds=49, places=(place,)))]


@pytest.mark.parametrize(
    ("options", "world", "signs", "remedy"),
    [
        ({"stall_timeout": 10}, 2, WorkerSigns(), "calls, set hang_timeout"),
        ({"stall_timeout": "auto", "hang_timeout": 5}, 2, WorkerSigns(), "give it a time"),
        ({"stall_timeout": 10, "hang_timeout": 5}, 1, WorkerSigns(), "one worker"),
        ({"stall_timeout": 10, "hang_timeout": 5}, 2, WorkerSigns(), ""),
        ({"stall_timeout": 10}, 2, stepped(1, 1), ""),
        ({}, 2, WorkerSigns(), ""),
    ],
)
def test_ineffective_stall_timeout_is_logged_once(options, world, signs, remedy):
    stalls = begun(Stalls, **options)
    early, due, later = (said(look(stalls, now, signs, round=Round(world_size=world))) for now in (15, 31, 32))
    assert (early, bool(due), later) == ("", bool(remedy), "")
    assert remedy in due


@pytest.mark.parametrize(("restart", "warns"), [(None, True), (Restart.LOSS, False)])
def test_short_job_warns_of_an_ineffective_stall_timeout_unless_it_was_stopped(restart, warns):
    assert (
        bool(said(begun(Stalls, stall_timeout=10).end(snapshot(2, WorkerSigns(program_ended_at=1), restart=restart))))
        == warns
    )


def test_the_time_in_a_debugger_is_no_stall():
    stalls, signs = (
        begun(Stalls, stall_timeout=10.0),
        WorkerSigns(progress_called_at=1, progress_count=5, in_debugger_at=100),
    )
    assert [bool(look(stalls, now, signs)) for now in (110, 111)] == [False, True]
