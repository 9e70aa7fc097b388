"""The status of a launcher that an exception ends. ``jobs/supervisor/test_accidents.py`` has the wiring."""

from __future__ import annotations

import pytest

from rdzv_core.errors import (
    RendezvousClosedError,
    RendezvousConnectionError,
    RendezvousError,
    RendezvousNoProgressError,
    RendezvousStateError,
)
from rdzv_engine.machine.news import JobAge, News
from rdzv_launcher.rules.accidents import status_after_accident

USUAL = None
"""The exception ends the launcher, with status 1."""

FULL_DISK = OSError(28, "No space left on device")
OTHER_NNODES = RendezvousStateError("The run uses other settings.")
OTHER_TLS = RendezvousConnectionError("Only rank 0 uses TLS.", permanent=True)
OTHER_TLS.is_final = True

NO_ROUND = JobAge()
FIRST_NODE = JobAge(members_seen_at=100.0)
NEWCOMER = JobAge(has_found_members=True, members_seen_at=100.0)
AFTER_ALL_LEFT = JobAge(has_found_all_lost=True, members_seen_at=100.0)


def status(*errors, age=NEWCOMER, now=100.0, outcome=None, is_replaced=True, failure_window=3600.0):
    news = News(job_age=age, outcome=outcome)
    return status_after_accident(errors, news, now, is_replaced=is_replaced, failure_window=failure_window)


@pytest.mark.parametrize(
    ("age", "now", "failure_window", "expected"),
    [
        (NO_ROUND, 1e9, 3600, USUAL),
        (FIRST_NODE, 159.9, 3600, USUAL),
        (FIRST_NODE, 160, 3600, 75),
        (NEWCOMER, 100, 3600, 75),
        (AFTER_ALL_LEFT, 3699.9, 3600, USUAL),
        (AFTER_ALL_LEFT, 3700, 3600, 75),
        (AFTER_ALL_LEFT, 159.9, 5, USUAL),
        (AFTER_ALL_LEFT, 160, 5, 75),
        (JobAge(has_found_all_lost=True), 1e9, 3600, USUAL),
    ],
)
def test_exception_is_an_accident_once_the_job_is_past_its_trial(age, now, failure_window, expected):
    assert status(FULL_DISK, age=age, now=now, failure_window=failure_window) == expected


@pytest.mark.parametrize(
    ("errors", "expected"),
    [
        ([FULL_DISK], 75),
        ([MemoryError()], 75),
        ([RendezvousError("an internal error")], 75),
        ([RendezvousConnectionError("No port is free.", permanent=True)], 75),
        ([SystemExit(69), FULL_DISK], 75),
        ([OTHER_NNODES], USUAL),
        ([OTHER_NNODES, FULL_DISK], USUAL),
        ([OTHER_TLS], USUAL),
        ([RendezvousClosedError("The run has ended.")], USUAL),
        ([RendezvousNoProgressError("The run has ended.")], USUAL),
    ],
    ids=repr,
)
def test_only_a_verdict_keeps_status_1(errors, expected):
    assert status(*errors) == expected


@pytest.mark.parametrize(
    ("outcome", "expected"), [("success", 0), ("failed", USUAL), ("no progress", 70), ("closed", 71), ("ended", 75)]
)
def test_accident_after_the_end_gives_the_status_of_the_job(outcome, expected):
    assert status(FULL_DISK, outcome=outcome) == expected


@pytest.mark.parametrize("outcome", [None, "success"])
def test_status_stays_without_fail_when_drained(outcome):
    assert status(FULL_DISK, outcome=outcome, is_replaced=False) is USUAL
