"""A wait for a job counts from the job's last progress, and ends in any case."""

from __future__ import annotations

import itertools
import json
import signal
import sys
import time
from unittest.mock import Mock

import pytest

from scripts.patience import Wait
from tests.jobs import milestones
from tests.jobs.launcher import Job

PATIENCE = 60

WAITS = {
    "a job that never begins": ([], 60),
    "progress before the wait": ([-50], 60),
    "a hang after the first round": ([25], 85),
    "three slow rounds": ([40, 80, 120], 180),
    "progress in the last second": ([59], 119),
    "progress that comes too late": ([10, 71], 70),
    "a job that restarts for ever": (range(0, 10_000, 30), 300),
}
"""The times of progress, and when a wait from time 0 is over."""


@pytest.mark.parametrize(("progress_times", "over_at"), WAITS.values(), ids=WAITS)
def test_a_wait_ends_after_its_patience_without_progress_or_at_its_bound(progress_times, over_at):
    now = 0
    wait = Wait(PATIENCE, lambda: max((at for at in progress_times if at <= now), default=None), clock=lambda: now)

    while not wait.is_over():
        now += 1

    assert now == over_at


DIARIES = {
    "nothing": ("", None),
    "the first step": ("begun met step", 2),
    "further steps": ("begun met step step step", 2),
    "steps and saves in turn": ("begun step saved step saved", 2),
    "a restart": ("begun step step begun", 3),
    "the first step after a restart": ("begun step begun step step", 3),
}
"""A worker's events, one in each second from time 0, and the time of the last milestone."""


@pytest.mark.parametrize(("events", "last_at"), DIARIES.values(), ids=DIARIES)
def test_an_event_is_progress_only_once_in_a_workers_life(tmp_path, events, last_at):
    lines = [json.dumps({"at": at, "event": event}) + "\n" for at, event in enumerate(events.split())]
    (tmp_path / "worker-0.jsonl").write_text("".join(lines) + '{"at": 99, "ev')
    (tmp_path / "log").write_text("[rdzv] 2020-01-01 12:00:00,000 INFO Waiting for 1 more node\n")

    assert milestones.find_last([tmp_path]) == last_at


@pytest.mark.needs_torch
def test_a_launcher_that_enters_a_round_makes_progress_although_its_worker_reports_nothing(make_job, tmp_path):
    job = make_job("1", backend="folder", endpoint=str(tmp_path / "rdzv"))
    where = ["--rdzv-backend=folder", f"--rdzv-endpoint={job.endpoint}", "--rdzv-id=job", "--local-addr=127.0.0.1"]
    began_at = time.monotonic()

    node = job.run("a", ["torchrun", *where, "--no-python", "true"])
    job.expect_to_end_well()

    assert began_at < milestones.find_last([node.folder]) < time.monotonic()


@pytest.mark.parametrize(("fixed", "seconds"), [(False, 300), (True, 60)])
def test_a_job_that_always_progresses_fails_a_wait_at_its_bound(tmp_path, monkeypatch, fixed, seconds):
    times = itertools.count(step=20)
    now = next(times)

    def never() -> bool:
        nonlocal now
        now = next(times)
        return False

    monkeypatch.setattr("tests.jobs.launcher.Wait", lambda *arguments: Wait(*arguments, clock=lambda: now))
    monkeypatch.setattr(milestones, "find_last", lambda _: now)
    job = Job(folder=tmp_path, backend="", endpoint="", nnodes="", patience=PATIENCE)

    with pytest.raises(AssertionError, match=f"waited {seconds} s"):
        job.wait(never, "nothing", fixed=fixed)


@pytest.mark.timeout(PATIENCE)
def test_the_timeout_of_a_test_counts_from_the_progress_of_its_jobs(tmp_path, monkeypatch):
    on_alarm = signal.getsignal(signal.SIGALRM)
    assert on_alarm.__module__ == milestones.__name__, "conftest.py extends each timeout"

    now, fail_test = 0, Mock()
    monkeypatch.setattr(milestones, "Wait", lambda *arguments: Wait(*arguments, clock=lambda: now))
    signal.signal(signal.SIGALRM, fail_test)
    milestones.extend_timeout(1000)
    ring = signal.signal(signal.SIGALRM, on_alarm)

    with Job(folder=tmp_path, backend="", endpoint="", nnodes="") as job:
        node = job.run("a", [sys.executable, "-c", ""])
    (node.folder / "worker-0.jsonl").write_text('{"at": 700, "event": "begun"}\n')

    now = 1000
    ring()
    assert not fail_test.called
    assert 600 < signal.getitimer(signal.ITIMER_REAL)[0] <= 700

    now = 1700
    ring()
    assert fail_test.called
