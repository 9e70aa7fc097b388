"""Watchers outlive their rounds, and see several workers. These tests have a second round, or workers that differ."""

from __future__ import annotations

import pytest

from rdzv_engine.for_launcher import WorkersEnded, WorkersPaced, WorkersSaved
from rdzv_launcher.rules.signs import Signs
from rdzv_launcher.watchers import BUILT_IN
from rdzv_launcher.watchers.downtime import Downtime
from rdzv_launcher.watchers.hangs import Hangs
from rdzv_launcher.watchers.interface import Round
from rdzv_launcher.watchers.last_step import LastStep
from rdzv_launcher.watchers.notices import Notices
from rdzv_launcher.watchers.pace import Pace
from rdzv_launcher.watchers.resumes import Resumes
from rdzv_launcher.watchers.stalls import Stalls
from rdzv_launcher.worker.board import Notice
from tests.launcher.scenes import begun, look, scene, unsaid

OUTLASTS_A_ROUND = {
    Notices: "_has_explained_sigterm",
    Hangs: "_timeout _has_had_steps _warned",
    Stalls: "_first_steps_timeout _has_checked_use _has_had_steps",
    Pace: "",
    Downtime: "_stop _resumed_at _round _stride _recounts _after_warm_up _call_seconds",
    Resumes: "furthest _last_first_step _left_out",
}
"""``begin()`` must reset each other attribute."""

TWO = Round(world=2)


@pytest.mark.parametrize("kind", BUILT_IN)
def test_a_new_round_resets_all_state_that_is_not_meant_to_last(kind):
    watcher, old = begun(kind), object()
    attributes = {**vars(kind), **vars(watcher)}
    state = [
        name for name, value in attributes.items() if not callable(value) and not name.startswith(("__", "options"))
    ]
    vars(watcher).update(dict.fromkeys(state, old))

    list(watcher.begin(Round()))
    assert {name for name in state if getattr(watcher, name) is old} == {*OUTLASTS_A_ROUND[kind].split()}


@pytest.mark.parametrize("sign", [{"paused_until": 999}, {"counted": 150}, {"debugged": 150}])
def test_one_active_worker_keeps_the_node_within_the_hard_hang_limit(sign):
    def is_overdue(first: Signs) -> bool:
        hangs = begun(Hangs, hang_timeout=10, stall_timeout=100)
        (news,) = unsaid(look(hangs, 200, first, Signs(), round=TWO))
        return news.standstill.overdue

    assert (is_overdue(Signs(**sign)), is_overdue(Signs())) == (False, True)


def test_the_last_step_is_the_furthest_and_outlasts_a_restart():
    last_step = begun(LastStep)
    look(last_step, 9, Signs(), Signs(step=7, stepped=1), Signs(step=6, stepped=2))
    look(last_step, 10, Signs())
    assert last_step.read() == (7, 1)
    look(last_step, 11, Signs(step=0, stepped=11))
    assert last_step.read() == (0, 11)


def test_one_worker_that_asks_gets_a_notice_for_all_and_all_must_save():
    notices, notice = begun(Notices, leave_notice=25.0), Notice("drain", 99)
    assert look(notices, 1, Signs(), Signs(asks_for_notices=True)) == [WorkersSaved(would_within=25)]
    assert WorkersSaved() not in look(notices, 5, Signs(saved=4), Signs(), notice=notice)
    assert WorkersSaved() in look(notices, 6, Signs(saved=4), Signs(saved=6), notice=notice)


def test_a_node_is_as_slow_as_its_slowest_worker():
    pace, news = begun(Pace), []
    for call in range(20):
        news += look(pace, 0, *(Signs(stepped=2 * call, calls=call, work=work) for work in (0.5, 1.5)))
    assert news == [WorkersPaced(1.5)]


def standstill_of(*workers: Signs):
    (news,) = unsaid(look(begun(Hangs, hang_timeout=10, stall_timeout=100), 200, *workers, round=TWO))
    return news.standstill


def test_hang_report_has_the_longest_wait_and_whether_any_worker_progresses():
    standstill = standstill_of(Signs(counted=150), Signs(counted=199))
    assert (standstill.seconds, standstill.moves) == (50, True)
    assert standstill_of(Signs(counted=150), Signs(counted=150, ran=180)).seconds == 20


def test_one_worker_that_reports_steps_lifts_the_limit_between_collectives():
    assert not standstill_of(Signs(), Signs(calls=1, stepped=1)).overdue


def test_collective_counts_explain_a_stall_only_if_all_are_known():
    def explains(second: Signs) -> bool:
        return bool([*begun(Hangs).explain(scene(9, Signs(has_joined=True), second, round=TWO), {})])

    assert (explains(Signs(has_joined=True)), explains(Signs())) == (True, False)


STALLED = Signs(calls=5, step=5, stepped=1)


@pytest.mark.parametrize(
    ("workers", "rank"),
    [
        ((STALLED, Signs()), 0),
        ((Signs(stepped=1, step_paused_until=50), Signs()), 0),
        ((STALLED, Signs(calls=4, step=4, stepped=1)), 1),
        ((STALLED, Signs(state="stopped by a signal")), 1),
        ((STALLED, Signs(ended=195)), None),
        ((STALLED, Signs(debugged=195)), None),
        ((STALLED, Signs(calls=9, stepped=195)), None),
    ],
)
def test_stall_needs_one_stalled_worker_and_no_active_one(workers, rank):
    news = unsaid(look(begun(Stalls, stall_timeout=10), 200, *workers, round=TWO))
    assert next((one.stall.rank for one in news if one.stall), None) == rank


def test_steps_of_one_worker_time_the_stall_and_prevent_the_unused_option_warning():
    stalls, seen = begun(Stalls, stall_timeout=10), scene(200, STALLED, Signs())
    assert next(stalls.explain(seen, {})).stall.seconds == 199
    assert not [*stalls.end(scene(200, Signs(stepped=1, ended=2), Signs(ended=2)))]


@pytest.mark.parametrize(
    ("workers", "advanced"),
    [
        ((Signs(first_step=5), Signs(first_step=8)), False),
        ((Signs(first_step=6), Signs(first_step=9)), True),
        ((Signs(first_step=5), Signs(recounts=True)), True),
    ],
)
def test_round_counts_as_progress_by_its_lowest_first_step_or_a_new_epoch(workers, advanced):
    resumes = begun(Resumes)
    list(resumes.end(scene(1, Signs(first_step=5), Signs(first_step=9))))
    assert [*resumes.end(scene(2, *workers))] == [WorkersEnded(None, advanced=advanced)]


@pytest.mark.parametrize(("recounts", "repeated"), [(False, 3), (True, None)])
def test_an_outage_lasts_from_the_last_step_of_any_worker_to_the_first(recounts, repeated):
    downtime = begun(Downtime)
    list(downtime.end(scene(9, Signs(calls=1, stepped=3, step=7), Signs(calls=1, stepped=5, recounts=recounts))))
    (event,) = look(downtime, 30, Signs(calls=2, stepped=29, first_step=5, step=6), Signs(calls=1, stepped=25))
    assert (event.facts["outage"], event.facts["repeated"]) == (20, repeated)


def test_the_furthest_worker_shows_that_the_job_has_not_started_over():
    resumes = begun(Resumes)
    list(resumes.end(scene(1, Signs(first_step=1, step=50, calls=50))))
    resumes.begin(Round(number=2))
    assert look(resumes, 2, Signs(first_step=1, step=2, calls=2), Signs(first_step=51, step=52, calls=2)) == []
