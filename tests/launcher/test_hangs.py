"""What a launcher makes of its workers' samples, and of their use of the machine. The clock is fake."""

from __future__ import annotations

import os

import pytest

from rdzv_core.torchrun.proc import processes
from rdzv_core.torchrun.proc.activity import Activity, Usage
from rdzv_core.torchrun.watchers import hangs as counting
from rdzv_core.worker.board import Slot
from rdzv_core.worker.samples import LauncherSamples, Request, Sample

TIMEOUT = 100.0


@pytest.fixture
def watch(monkeypatch):
    """Watch one worker whose counts last changed at the time 1. Returns each report with its time."""
    monkeypatch.setattr(counting, "read_usage", lambda _: Usage())

    def watch(change=lambda sample: sample, *, slot=Slot(), state="", excused=0):  # noqa: B008
        reports, now = [], 0

        def read(_):
            return change(Sample(os.getpid(), now, 1.0, 1.0, {"0g": 7, "1g": 2}, []))

        counts = counting.Counting(TIMEOUT, read)
        for now in range(1, 400, 5):
            if now <= excused:
                counts.excuse(now)
            if counts.has_news({0: slot}, now, lambda _: state):
                reports.append((now, counts.reported and counts.reported.positions[0]))
        return reports

    return watch


def idle_from(reports):
    return next((now for now, position in reports if position and not position.works), None)


def test_a_worker_is_reported_after_the_timeout_and_then_once_a_minute(watch):
    assert [now for now, _ in watch()] == [101, 161, 221, 281, 341]


def test_a_worker_whose_counts_change_costs_no_report(watch):
    assert watch(lambda sample: sample._replace(counted_at=sample.at)) == []


def test_a_report_is_taken_back(watch):
    reports = watch(lambda sample: sample._replace(counted_at=sample.at) if sample.at > 110 else sample)
    assert reports[1:] == [(111, None)]


@pytest.mark.parametrize(
    ("counted_at", "finished_at", "seconds"), [(None, 200, 0), (1, 150, 7), (150, 152, 5), (150, 200, 0)]
)
def test_a_node_that_finishes_just_after_a_standstill_waits_for_the_reports_of_the_others(
    monkeypatch, counted_at, finished_at, seconds
):
    monkeypatch.setattr(counting, "read_usage", lambda _: Usage())
    now = 0

    def read(_):
        has_moved = counted_at is None or now >= counted_at > 1
        return Sample(os.getpid(), now, now if has_moved else 1.0, now, {"0g": 7}, [])

    counts = counting.Counting(TIMEOUT, read)
    for now in range(5, finished_at + 1, 5):
        counts.has_news({0: Slot()}, now, lambda _: "")
    assert counts.finish(finished_at) == seconds
    assert counts.reported is None


def test_a_worker_that_waits_reports_only_the_group_in_which_it_does(watch):
    position = watch(lambda sample: sample._replace(pending=["1g"]))[0][1]
    assert (position.waits, position.begun) == (True, {"1g": 2})


def test_an_old_sample_does_not_show_that_a_worker_waits(watch):
    assert not watch(lambda sample: sample._replace(at=1.0, pending=["1g"]))[0][1].waits


def test_the_timeout_counts_from_the_last_sign_of_work(watch):
    assert idle_from(watch(lambda sample: sample._replace(moved_at=min(sample.at, 151)))) == 251
    assert idle_from(watch(slot=Slot(at=1.0, pause=152))) == 251
    assert idle_from(watch(excused=151)) == 251


@pytest.mark.parametrize(
    "change", [lambda _: None, lambda s: s._replace(is_readable=False), lambda s: s._replace(pid=2**22 + 1)]
)
def test_a_worker_of_which_nothing_is_known_may_work_unless_it_is_stopped(watch, change):
    assert idle_from(watch(change)) is None
    assert idle_from(watch(change, state=processes.STOPPED)) == 101


@pytest.mark.parametrize(
    ("usage", "works", "works_while_pending"),
    [
        (lambda t: Usage(bytes=500 * t, faults=5 * t, cpu=0.02 * t), False, False),
        (lambda t: Usage(bytes=60_000 * (t // 15)), False, False),
        (lambda t: Usage(bytes=40_000 * t), True, False),
        (lambda t: Usage(bytes=5e6 * t), True, True),
        (lambda t: Usage(faults=1000 * t), True, False),
        (lambda t: Usage(cpu=t), True, False),
        (lambda _: Usage(runnable=frozenset([7])), True, False),
        (lambda t: Usage(runnable=frozenset([7] * (t == 50))), False, False),
        (lambda t: Usage(bytes=t, main_bytes=t), True, False),
        (lambda t: Usage(disk_waits=t), True, True),
        (lambda _: Usage(disk_waits=1), False, False),
    ],
    ids=[
        "log",
        "monitor",
        "slow save",
        "save",
        "mapped file",
        "child",
        "starved",
        "awake once",
        "main thread",
        "flush",
        "dead disk",
    ],
)
def test_which_use_of_the_machine_is_work(usage, works, works_while_pending):
    for is_pending, expected in [(False, works), (True, works_while_pending)]:
        activity = Activity(TIMEOUT / 4)
        assert any([activity.shows_work(usage(t), t, is_pending=is_pending) for t in range(0, 100, 5)]) == expected  # noqa: C419


def test_half_a_sample_is_none_and_a_huge_one_loses_its_stack():
    samples, sample = LauncherSamples("run", 2, Request(1.0, 1, enters_workers=True)), Sample(1, 2, 3, 4, {"0g": 5}, [])
    try:
        samples.write(7, sample._replace(stack="x" * 10**6))
        assert (samples.read(6), samples.read(7)) == (None, sample)
        samples._memory[samples._memory.find(b"0g")] = 0
        assert samples.read(7) is None
    finally:
        samples.close()
