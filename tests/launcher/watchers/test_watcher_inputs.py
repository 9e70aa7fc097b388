"""Watchers outlive their rounds, and see several workers. These tests have a second round, or workers that differ."""

from __future__ import annotations

import pytest

from rdzv_engine.for_launcher import WorkersEnded, WorkersPaced, WorkersSaved
from rdzv_launcher.rules.signs import WorkerSigns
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
from tests.launcher.scenes import begun, look, snapshot, unsaid

OUTLASTS_A_ROUND = {
    Notices: "_has_explained_sigterm",
    Hangs: "_hang_timeout _has_had_steps _warned",
    Stalls: "_first_steps_timeout _has_checked_effect _has_had_steps",
    Pace: "",
    Downtime: (
        "_progress_before_restart _resumed_at _round _stride _has_step_gone_down _signs_after_warm_up _seconds_per_call"
    ),
    Resumes: "furthest _last_first_step _left_out_samples",
}
"""``begin()`` must reset each other attribute."""

TWO = Round(world_size=2)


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


@pytest.mark.parametrize(
    "sign", [{"own_pause_ends_at": 999}, {"last_collective_sign_at": 150}, {"in_debugger_at": 150}]
)
def test_one_active_worker_keeps_the_node_within_the_hard_hang_limit(sign):
    def is_overdue(first: WorkerSigns) -> bool:
        hangs = begun(Hangs, hang_timeout=10, stall_timeout=100)
        (news,) = unsaid(look(hangs, 200, first, WorkerSigns(), round=TWO))
        return news.standstill.overdue

    assert (is_overdue(WorkerSigns(**sign)), is_overdue(WorkerSigns())) == (False, True)


def test_the_last_step_is_the_furthest_and_outlasts_a_restart():
    last_step = begun(LastStep)
    look(
        last_step,
        9,
        WorkerSigns(),
        WorkerSigns(step=7, progress_called_at=1),
        WorkerSigns(step=6, progress_called_at=2),
    )
    look(last_step, 10, WorkerSigns())
    assert last_step.read() == (7, 1)
    look(last_step, 11, WorkerSigns(step=0, progress_called_at=11))
    assert last_step.read() == (0, 11)


def test_the_time_of_the_first_step_stays_until_the_next_round():
    last_step = begun(LastStep)
    look(last_step, 1, WorkerSigns(progress_called_at=1))  # it has only announced a pause
    assert last_step.read_first_time() is None

    for calls, second in ((1, 5), (2, 6)):
        look(last_step, second, WorkerSigns(progress_called_at=second, progress_count=calls))
    assert last_step.read_first_time() == 5

    last_step.begin(TWO)
    assert last_step.read_first_time() is None


def test_one_worker_that_asks_gets_a_notice_for_all_and_all_must_save():
    notices, notice = begun(Notices, leave_notice=25.0), Notice("drain", 99)
    assert look(notices, 1, WorkerSigns(), WorkerSigns(asks_for_notices=True)) == [WorkersSaved(would_within=25)]
    assert WorkersSaved() not in look(notices, 5, WorkerSigns(reported_save_at=4), WorkerSigns(), notice=notice)
    assert WorkersSaved() in look(
        notices, 6, WorkerSigns(reported_save_at=4), WorkerSigns(reported_save_at=6), notice=notice
    )


def test_a_node_is_as_slow_as_its_slowest_worker():
    pace, news = begun(Pace), []
    for call in range(20):
        news += look(
            pace,
            0,
            *(WorkerSigns(progress_called_at=2 * call, progress_count=call, work_seconds=work) for work in (0.5, 1.5)),
        )
    assert news == [WorkersPaced(1.5)]


def standstill_of(*workers: WorkerSigns):
    (news,) = unsaid(look(begun(Hangs, hang_timeout=10, stall_timeout=100), 200, *workers, round=TWO))
    return news.standstill


def test_hang_report_has_the_longest_wait_and_whether_any_worker_progresses():
    standstill = standstill_of(WorkerSigns(last_collective_sign_at=150), WorkerSigns(last_collective_sign_at=199))
    assert (standstill.seconds, standstill.moves) == (50, True)
    assert (
        standstill_of(
            WorkerSigns(last_collective_sign_at=150), WorkerSigns(last_collective_sign_at=150, ran_python_at=180)
        ).seconds
        == 20
    )


def test_one_worker_that_reports_steps_lifts_the_limit_between_collectives():
    assert not standstill_of(WorkerSigns(), WorkerSigns(progress_count=1, progress_called_at=1)).overdue


def test_collective_counts_explain_a_stall_only_if_all_are_known():
    def explains(second: WorkerSigns) -> bool:
        return bool([*begun(Hangs).explain(snapshot(9, WorkerSigns(has_joined_group=True), second, round=TWO), {})])

    assert (explains(WorkerSigns(has_joined_group=True)), explains(WorkerSigns())) == (True, False)


STALLED = WorkerSigns(progress_count=5, step=5, progress_called_at=1)


@pytest.mark.parametrize(
    ("workers", "rank"),
    [
        ((STALLED, WorkerSigns()), 0),
        ((WorkerSigns(progress_called_at=1, last_pause_ends_at=50), WorkerSigns()), 0),
        ((STALLED, WorkerSigns(progress_count=4, step=4, progress_called_at=1)), 1),
        ((STALLED, WorkerSigns(odd_state="stopped by a signal")), 1),
        ((STALLED, WorkerSigns(program_ended_at=195)), None),
        ((STALLED, WorkerSigns(in_debugger_at=195)), None),
        ((STALLED, WorkerSigns(progress_count=9, progress_called_at=195)), None),
    ],
)
def test_stall_needs_one_stalled_worker_and_no_active_one(workers, rank):
    news = unsaid(look(begun(Stalls, stall_timeout=10), 200, *workers, round=TWO))
    assert next((one.stall.rank for one in news if one.stall), None) == rank


def test_steps_of_one_worker_time_the_stall_and_prevent_the_unused_option_warning():
    stalls, seen = begun(Stalls, stall_timeout=10), snapshot(200, STALLED, WorkerSigns())
    assert next(stalls.explain(seen, {})).stall.seconds == 199
    assert not [
        *stalls.end(
            snapshot(200, WorkerSigns(progress_called_at=1, program_ended_at=2), WorkerSigns(program_ended_at=2))
        )
    ]


@pytest.mark.parametrize(
    ("workers", "advanced"),
    [
        ((WorkerSigns(first_step=5), WorkerSigns(first_step=8)), False),
        ((WorkerSigns(first_step=6), WorkerSigns(first_step=9)), True),
        ((WorkerSigns(first_step=5), WorkerSigns(has_step_gone_down=True)), True),
    ],
)
def test_round_counts_as_progress_by_its_lowest_first_step_or_a_new_epoch(workers, advanced):
    resumes = begun(Resumes)
    list(resumes.end(snapshot(1, WorkerSigns(first_step=5), WorkerSigns(first_step=9))))
    assert [*resumes.end(snapshot(2, *workers))] == [WorkersEnded(None, advanced=advanced)]


@pytest.mark.parametrize(("has_step_gone_down", "repeated"), [(False, 3), (True, None)])
def test_an_outage_lasts_from_the_last_step_of_any_worker_to_the_first(has_step_gone_down, repeated):
    downtime = begun(Downtime)
    list(
        downtime.end(
            snapshot(
                9,
                WorkerSigns(progress_count=1, progress_called_at=3, step=7),
                WorkerSigns(progress_count=1, progress_called_at=5, has_step_gone_down=has_step_gone_down),
            )
        )
    )
    (event,) = look(
        downtime,
        30,
        WorkerSigns(progress_count=2, progress_called_at=29, first_step=5, step=6),
        WorkerSigns(progress_count=1, progress_called_at=25),
    )
    assert (event.facts["outage"], event.facts["repeated"]) == (20, repeated)


def test_the_furthest_worker_shows_that_the_job_has_not_started_over():
    resumes = begun(Resumes)
    list(resumes.end(snapshot(1, WorkerSigns(first_step=1, step=50, progress_count=50))))
    resumes.begin(Round(number=2))
    assert (
        look(
            resumes,
            2,
            WorkerSigns(first_step=1, step=2, progress_count=2),
            WorkerSigns(first_step=51, step=52, progress_count=2),
        )
        == []
    )
