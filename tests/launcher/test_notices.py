"""When the workers of a node have saved after a notice."""

from __future__ import annotations

import pytest

from rdzv_engine.for_launcher import WorkersSaved
from rdzv_launcher.rules.signs import Signs
from rdzv_launcher.watchers.interface import Round
from rdzv_launcher.watchers.notices import Notices
from rdzv_launcher.worker.board import Notice
from tests.launcher.scenes import begun, look, said, unsaid

NOTICE = Notice("gpu-07 leaves", 130.0)


@pytest.mark.parametrize(
    ("workers", "have_saved"),
    [
        pytest.param([Signs(saved=101), Signs(saved=102)], True, id="all"),
        pytest.param([Signs(saved=101), Signs()], False, id="one of two"),
        pytest.param([Signs(saved=99.5)], True, id="just before its launcher knew"),
        pytest.param([Signs(saved=98)], False, id="long before"),
        pytest.param([Signs(saved=101), Signs(ended=101, has_exited=True)], True, id="the other has exited"),
        pytest.param([Signs(saved=101), Signs(ended=101, raised=101)], True, id="the other has raised"),
        pytest.param([Signs(saved=101), Signs(ended=101)], False, id="the shell of the other goes on"),
        pytest.param([Signs(ended=101, has_exited=True)], True, id="none is left"),
    ],
)
def test_the_workers_get_the_notice_and_the_leader_hears_when_they_have_saved(workers: list[Signs], have_saved: bool):
    notices = begun(Notices)
    assert look(notices, 100, *workers) == []
    assert unsaid(look(notices, 105, *workers, notice=NOTICE)) == [NOTICE, *[WorkersSaved()] * have_saved]


def test_the_leader_hears_it_once_in_each_round():
    notices = begun(Notices)
    for _ in range(2):
        assert WorkersSaved() in look(notices, 105, Signs(saved=101), notice=NOTICE)
        assert look(notices, 106, Signs(saved=101), notice=NOTICE) == []
        list(notices.begin(Round()))


def test_the_log_says_what_sigterm_does_only_with_leave_notice():
    notices = Notices({"leave_notice": 25.0})
    assert "25 s" in said(notices.begin(Round()))
    assert not said(notices.begin(Round(number=2))), "once is enough"
    assert not said(Notices({"leave_notice": 0.0}).begin(Round()))


@pytest.mark.parametrize(("seconds", "asks"), [(25.0, True), (25.0, False), (0.0, True)])
def test_the_leader_hears_once_in_each_round_that_the_workers_would_save(seconds: float, asks: bool):
    notices, workers = Notices({"leave_notice": seconds}), (Signs(), Signs(asks_for_notices=asks))
    for _ in range(2):
        list(notices.begin(Round()))
        assert look(notices, 100, *workers) == ([WorkersSaved(would_within=25.0)] if seconds and asks else [])
        assert look(notices, 101, *workers) == []
