"""When the workers of a node have saved after a notice."""

from __future__ import annotations

import pytest

from rdzv_engine.for_launcher import WorkersSaved
from rdzv_launcher.rules.signs import WorkerSigns
from rdzv_launcher.watchers.interface import Round
from rdzv_launcher.watchers.notices import Notices
from rdzv_launcher.worker.board import Notice
from tests.launcher.scenes import begun, look, said, unsaid

NOTICE = Notice("gpu-07 leaves", 130.0)


@pytest.mark.parametrize(
    ("workers", "have_saved"),
    [
        pytest.param([WorkerSigns(reported_save_at=101), WorkerSigns(reported_save_at=102)], True, id="all"),
        pytest.param([WorkerSigns(reported_save_at=101), WorkerSigns()], False, id="one of two"),
        pytest.param([WorkerSigns(reported_save_at=99.5)], True, id="just before its launcher knew"),
        pytest.param([WorkerSigns(reported_save_at=98)], False, id="long before"),
        pytest.param(
            [WorkerSigns(reported_save_at=101), WorkerSigns(program_ended_at=101, has_exited=True)],
            True,
            id="the other has exited",
        ),
        pytest.param(
            [WorkerSigns(reported_save_at=101), WorkerSigns(program_ended_at=101, lingers_after_raise_since=101)],
            True,
            id="the other has raised",
        ),
        pytest.param(
            [WorkerSigns(reported_save_at=101), WorkerSigns(program_ended_at=101)],
            False,
            id="the shell of the other goes on",
        ),
        pytest.param(
            [WorkerSigns(program_ended_at=101, has_exited=True, asks_for_notices=True)],
            False,
            id="none is left, so they may have finished",
        ),
    ],
)
def test_the_workers_get_the_notice_and_the_leader_hears_when_they_have_saved(
    workers: list[WorkerSigns], have_saved: bool
):
    notices = begun(Notices)
    assert look(notices, 100, *workers) == []
    assert unsaid(look(notices, 105, *workers, notice=NOTICE)) == [NOTICE, *[WorkersSaved()] * have_saved]


@pytest.mark.parametrize(
    ("rank_0", "claims_save"),
    [
        pytest.param(WorkerSigns(reported_save_at=101), True, id="has saved"),
        pytest.param(
            WorkerSigns(reported_save_at=101, program_ended_at=102, has_exited=True), True, id="has saved and exited"
        ),
        pytest.param(WorkerSigns(program_ended_at=101, lingers_after_raise_since=101), False, id="has raised"),
        pytest.param(WorkerSigns(program_ended_at=101, has_exited=True), False, id="has exited"),
        pytest.param(
            WorkerSigns(reported_save_at=50, program_ended_at=101, lingers_after_raise_since=101),
            False,
            id="has saved only before the notice",
        ),
    ],
)
def test_the_log_claims_a_save_only_if_each_worker_has_reported_one(rank_0: WorkerSigns, claims_save: bool):
    notices = begun(Notices)
    look(notices, 100, WorkerSigns(), WorkerSigns())
    text = said(look(notices, 105, rank_0, WorkerSigns(reported_save_at=101), notice=NOTICE))
    assert ("have saved" in text, "without reporting a save: 0." in text) == (claims_save, not claims_save)


def test_save_is_reported_to_the_leader_once_per_round():
    notices = begun(Notices)
    for _ in range(2):
        assert WorkersSaved() in look(notices, 105, WorkerSigns(reported_save_at=101), notice=NOTICE)
        assert look(notices, 106, WorkerSigns(reported_save_at=101), notice=NOTICE) == [NOTICE]
        list(notices.begin(Round()))


def test_the_log_says_what_sigterm_does_only_with_leave_notice():
    notices = Notices({"leave_notice": 25.0})
    assert "25 s" in said(notices.begin(Round()))
    assert not said(notices.begin(Round(number=2))), "once is enough"
    assert not said(Notices({"leave_notice": 0.0}).begin(Round()))


@pytest.mark.parametrize(("seconds", "asks"), [(25.0, True), (25.0, False), (0.0, True)])
def test_ability_to_save_at_a_notice_is_reported_once_per_round(seconds: float, asks: bool):
    notices, workers = Notices({"leave_notice": seconds}), (WorkerSigns(), WorkerSigns(asks_for_notices=asks))
    for _ in range(2):
        list(notices.begin(Round()))
        assert look(notices, 100, *workers) == ([WorkersSaved(would_within=25.0)] if seconds and asks else [])
        assert look(notices, 101, *workers) == []


def out_of_time_reports(workers_by_time: dict[float, list[WorkerSigns]], *, is_soft: bool = True) -> dict[int, bool]:
    """Look once a second, during a notice from 105 to 130. Return the reports on whether the time is over."""
    notices, workers, reports = begun(Notices, leave_notice=25.0), [WorkerSigns()], {}
    for now in range(105, 400):
        workers = workers_by_time.get(now, workers)
        for news in look(notices, now, *workers, notice=NOTICE, has_soft_notice=is_soft):
            if isinstance(news, WorkersSaved) and news.out_of_time is not None:
                reports[now] = news.out_of_time
    return reports


@pytest.mark.parametrize(
    ("workers_by_time", "reports"),
    [
        pytest.param({}, {130: True}, id="a hung worker writes nothing"),
        pytest.param(
            {now: [WorkerSigns(seen_saving_at=now)] for now in range(106, 200, 10)}, {222: True}, id="a slow save"
        ),
        pytest.param(
            {106: [WorkerSigns(own_pause_ends_at=700)], 200: [WorkerSigns()]},
            {225: True},
            id="a pause, and time to save",
        ),
        pytest.param({106: [WorkerSigns(last_pause_ends_at=700)]}, {}, id="the pause of a callback"),
        pytest.param(
            {105: [WorkerSigns(last_pause_ends_at=700, is_blocked_on_peers=True)]},
            {130: True},
            id="it only waits in it",
        ),
        pytest.param(
            {140: [WorkerSigns(seen_saving_at=140)]}, {130: True, 140: False, 166: True}, id="a save that begins late"
        ),
        pytest.param(
            {120: [WorkerSigns(seen_saving_at=120, reported_save_at=120)]},
            {146: True},
            id="the next node may have its turn now",
        ),
        pytest.param(
            {129: [WorkerSigns(), WorkerSigns(seen_saving_at=129, has_exited=True)]}, {130: True}, id="an orphan"
        ),
    ],
)
def test_a_soft_notice_is_over_on_a_node_when_no_worker_saves(workers_by_time, reports):
    assert out_of_time_reports(workers_by_time) == reports


def test_node_never_reports_a_hard_notice_as_expired():
    assert out_of_time_reports({}, is_soft=False) == {}


@pytest.mark.parametrize(
    ("worker", "is_soft", "is_ignored"),
    [
        pytest.param(WorkerSigns(), False, True, id="knows no notices"),
        pytest.param(WorkerSigns(), True, False, id="the notice is soft"),
        pytest.param(WorkerSigns(asks_for_notices=True), False, False, id="asks"),
        pytest.param(WorkerSigns(reported_save_at=104), False, False, id="has saved at another rank's word"),
        pytest.param(WorkerSigns(got_sigterm=True), False, False, id="has the scheduler's SIGTERM"),
    ],
)
def test_the_leader_hears_once_per_round_that_no_worker_uses_a_hard_notice(worker, is_soft, is_ignored):
    notices = begun(Notices)
    for _ in range(2):
        first, second = (
            look(notices, now, WorkerSigns(), worker, notice=NOTICE, has_soft_notice=is_soft) for now in (105, 106)
        )
        assert (first, second) == ([NOTICE, *[WorkersSaved(ignores_notice=True)] * is_ignored], [NOTICE])
        list(notices.begin(Round()))


def test_a_node_no_longer_ignores_a_notice_once_a_worker_asks():
    notices = begun(Notices)
    look(notices, 105, WorkerSigns(), notice=NOTICE)
    actions = look(notices, 106, WorkerSigns(asks_for_notices=True), notice=NOTICE)
    assert actions == [NOTICE, WorkersSaved(ignores_notice=False)]
