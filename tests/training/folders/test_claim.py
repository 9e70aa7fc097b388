"""Which of two jobs may train in a folder. The jobs are real processes, with shorter times."""

from __future__ import annotations

import math
import os
import signal
import subprocess
import sys
from contextlib import ExitStack, suppress
from pathlib import Path
from unittest.mock import Mock

import pytest
from rdzv_testing.suite import eventually

from rdzv_core.worker import TrainingRefused
from rdzv_core.worker.checkpoints import find_latest
from rdzv_launcher import worker
from rdzv_launcher.worker import notes
from rdzv_launcher.worker.board import AT, PAUSE
from rdzv_training.folders import claim, mounts
from rdzv_training.folders.claim import Verdict
from tests.training.checkpoints.jobs import Job

WAITING = "may still train"
ENDLESS = 600
"""The patience of a job that must not be refused, however busy the machine is."""


@pytest.mark.parametrize(
    ("seconds_watched", "last_beat_after", "verdict"),
    [
        (9.9, 0, Verdict.UNDECIDED),
        (10, 0, Verdict.DEAD),  # frozen, or without power
        (30, 21, Verdict.UNDECIDED),  # a slow server
        (30, 20, Verdict.DEAD),
        (59, 59, Verdict.UNDECIDED),  # a long grace period
        (68, 59, Verdict.UNDECIDED),  # it may have frozen in the last second
        (69, 59, Verdict.DEAD),
        (60, 60, Verdict.ALIVE),
        (68, 68, Verdict.ALIVE),
    ],
)
def test_only_a_beat_after_a_whole_minute_shows_a_live_job(seconds_watched, last_beat_after, verdict):
    assert claim.judge(seconds_watched=seconds_watched, last_beat_after=last_beat_after) is verdict


@pytest.mark.parametrize(
    ("announce", "own_pause", "seconds_for_step"),
    [
        (lambda: None, 80, math.inf),  # a trainer may skip batches for an hour before its first one
        (lambda: worker.progress(1), 80, 80),
        (lambda: worker.progress(pause=7200), 7280, 7280),
        (lambda: worker._pause_steps(1800), 80, 1880),
    ],
    ids=["no call", "a step", "the script's pause", "a callback's pause"],
)
def test_the_pause_of_a_wait_shortens_no_other(monkeypatch, announce, own_pause, seconds_for_step):
    slot, note = [0.0] * 8, [0.0] * 8
    monkeypatch.setattr(worker, "_slot", lambda: slot)
    monkeypatch.setattr(worker, "_note", lambda: note)
    monkeypatch.setattr(worker, "monotonic", lambda: 1000.0)

    announce()
    worker._extend_pause(80)

    assert (note[notes.PAUSED_UNTIL] - 1000, slot[AT], slot[PAUSE]) == (own_pause, 1000, seconds_for_step)


def claims_in(folder):
    return sorted(folder.glob(f"{claim.PREFIX}*"))


@pytest.mark.parametrize("run_id", ["job", "team/a-b c", "ä" * 300])
def test_each_name_of_a_folder_has_the_same_claim(tmp_path, monkeypatch, run_id):
    monkeypatch.setenv("TORCHELASTIC_RUN_ID", run_id)
    (tmp_path / "link").symlink_to(tmp_path)

    claim.claim(tmp_path)
    claim.claim(tmp_path / "link")
    assert len(claims_in(tmp_path)) == 1

    claim.release(tmp_path / "link")
    assert claims_in(tmp_path) == []
    claim.release(tmp_path)


@pytest.mark.parametrize(
    ("first_id", "second_id", "launcher", "restart_count", "may_be_own"),
    [
        ("none", "none", 2, "0", False),
        ("none", "none", 1, "0", True),  # torch's launcher counts no restart for a node that joins
        ("none", "none", 2, "1", True),  # rank 0 has moved
        ("job", "none", 2, "1", False),
        ("none", "job", 1, "1", False),
        ("job", "job", 2, "0", True),
    ],
)
def test_jobs_without_an_id_differ_by_their_launchers(
    monkeypatch, first_id, second_id, launcher, restart_count, may_be_own
):
    monkeypatch.setenv("TORCHELASTIC_RUN_ID", first_id)
    monkeypatch.setattr(os, "getppid", lambda: 1)
    name = claim.name_own_claim("all")

    monkeypatch.setenv("TORCHELASTIC_RUN_ID", second_id)
    monkeypatch.setenv("TORCHELASTIC_RESTART_COUNT", restart_count)
    monkeypatch.setattr(os, "getppid", lambda: launcher)

    assert claim._may_be_own(name) == may_be_own


def test_a_job_has_its_claim_only_while_it_trains(tmp_path):
    job = Job(tmp_path)
    counts = [len(claims_in(tmp_path))]
    for go_on in (lambda: job.train(1), job.finish, lambda: job.checkpoints.save(1), job.finish):
        go_on()
        counts.append(len(claims_in(tmp_path)))
    assert counts == [0, 1, 0, 1, 0]


def test_a_bucket_gets_no_claim(tmp_path, monkeypatch):
    monkeypatch.setattr(mounts, "read_type", lambda _: "fuse.s3fs")
    claim.claim(tmp_path)
    assert claims_in(tmp_path) == []


@pytest.mark.parametrize(
    ("system", "job", "has_waited"), [("ext4", "other", False), ("nfs4", "other", True), ("nfs4", "own", False)]
)
def test_on_nfs_only_silence_ends_the_unlocked_claim_of_another_job(tmp_path, monkeypatch, system, job, has_waited):
    monkeypatch.setenv("TORCHELASTIC_RUN_ID", "own")
    monkeypatch.setattr(mounts, "read_type", lambda _: system)
    monkeypatch.setattr(claim, "SILENT_SECONDS", 0)
    (tmp_path / f"{claim.PREFIX}{job}-1{claim.SUFFIX}").touch()

    assert claim.claim(tmp_path) == has_waited
    claim.release(tmp_path)
    assert claims_in(tmp_path) == []


def test_the_claim_of_another_user_is_neither_awaited_nor_deleted(tmp_path, monkeypatch):
    foreign = tmp_path / f"{claim.PREFIX}other-1{claim.SUFFIX}"
    foreign.touch()
    monkeypatch.setattr(Path, "open", Mock(side_effect=PermissionError))

    claim.claim(tmp_path)
    claim.release(tmp_path)

    assert claims_in(tmp_path) == [foreign]


class Process:
    """Drives claiming_job.py."""

    def __init__(self, folder: Path, log: Path, run_id: str | None, patience: float) -> None:
        self.log = log
        command = [sys.executable, Path(__file__).with_name("claiming_job.py"), folder, str(patience)]
        environment = {**os.environ, "TORCHELASTIC_RUN_ID": run_id} if run_id else None
        with log.open("w") as errors:
            pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "stderr": errors}
            self.popen = subprocess.Popen(command, env=environment, text=True, start_new_session=True, **pipes)
        assert self.answer() == "ready", log.read_text()

    def send(self, command: str) -> None:
        print(command, file=self.popen.stdin, flush=True)

    def answer(self) -> str:
        return self.popen.stdout.readline().strip()

    def do(self, command: str) -> str:
        self.send(command)
        return self.answer()

    def has_waited(self) -> bool:
        return WAITING in self.log.read_text()

    def kill(self) -> None:
        """Its forks live on."""
        self.popen.kill()
        self.popen.wait()

    def freeze(self) -> None:
        self.popen.send_signal(signal.SIGSTOP)

    def clean_up(self) -> None:
        with self.popen, suppress(ProcessLookupError):
            os.killpg(self.popen.pid, signal.SIGKILL)


@pytest.fixture
def folder(tmp_path):
    return tmp_path / "checkpoints"


@pytest.fixture
def start(tmp_path, folder):
    with ExitStack() as stack:

        def start(run_id, patience=ENDLESS):
            process = Process(folder, tmp_path / f"log-{len(list(tmp_path.iterdir()))}", run_id, patience)
            stack.callback(process.clean_up)
            return process

        yield start


@pytest.mark.slow
@pytest.mark.parametrize(
    ("first_id", "second_id", "deed"),
    [
        ("first", "second", "train"),
        (None, None, "train"),
        ("first", "second", "fork_and_exit"),
        ("first", "second", "catch_an_exception"),
    ],
)
def test_a_second_job_is_refused_before_it_saves_or_deletes(start, folder, first_id, second_id, deed):
    first = start(first_id)
    first.do("train")
    first.do(deed)
    latest, claims = find_latest(folder), claims_in(folder)

    answer = start(second_id, patience=0.3).do("train")

    assert answer.startswith(f"refused: Another job ({first_id or f'process-{first.popen.pid}-on-'}")
    assert f"trains in {folder}" in answer
    assert sorted(folder.iterdir()) == [*claims, latest]
    assert first.do("train") == "trained"


@pytest.mark.slow
def test_a_job_that_has_read_its_own_folder_is_protected_again_after_a_beat(start, folder):
    first = start("first")
    first.do("train")
    first.do("read_the_folder")
    [file] = claims_in(folder)
    beats = set()
    eventually("two beats", lambda: beats.add(file.stat().st_mtime_ns) or len(beats) > 2)

    assert start("second", patience=0.3).do("train").startswith("refused")


@pytest.mark.slow
def test_an_exception_at_a_prompt_ends_the_claim_until_the_training_goes_on(start, folder):
    notebook = start("notebook")
    notebook.do("train")

    notebook.do("interrupt")
    eventually("the end of the claim", lambda: not claims_in(folder))

    notebook.do("train")
    assert "End that job" in start("second", patience=0.3).do("train")


@pytest.mark.slow
def test_an_interrupted_notebook_does_not_go_on_behind_the_job_that_has_followed_it(start, folder):
    notebook = start("notebook")
    notebook.do("train")
    notebook.do("interrupt")
    job = start("job")
    assert [job.do(command) for command in ("train", "train", "finish")] == ["trained", "trained", "None"]

    assert notebook.do("train").startswith("refused: Another job has saved step 3")
    assert (find_latest(folder) / "model").read_text() == "job"


@pytest.mark.slow
@pytest.mark.parametrize(
    ("saves_meanwhile", "restarts", "answer", "warns"),
    [(True, "3", "failed", False), (True, "0", "trained", True), (False, "3", "trained", False)],
)
def test_a_job_that_has_waited_restarts_only_from_a_newer_save(
    start, monkeypatch, saves_meanwhile, restarts, answer, warns
):
    monkeypatch.setenv("TORCHELASTIC_MAX_RESTARTS", restarts)
    first = start("first")
    first.do("train")
    second = start("second")
    second.send("train")
    eventually("the wait", second.has_waited)

    if saves_meanwhile:
        first.do("train")
    first.do("finish")

    assert second.answer().partition(":")[0] == answer
    assert ("Another job has saved step 2" in second.log.read_text()) == warns


@pytest.mark.slow
def test_of_jobs_that_start_together_exactly_one_trains(start):
    jobs = [start(f"job-{number}", patience=0.5) for number in range(3)]
    for job in jobs:
        job.send("train")
    assert sorted(job.answer().partition(":")[0] for job in jobs) == ["refused", "refused", "trained"]


@pytest.mark.slow
@pytest.mark.parametrize(
    "end", [Process.kill, Process.freeze, lambda job: job.do("finish")], ids=["kill", "freeze", "finish"]
)
def test_a_requeue_trains_as_soon_as_the_old_job_ends_or_freezes(start, folder, end):
    old, requeued = start("old"), start("requeued")
    old.do("train")
    requeued.send("train")
    eventually("the wait", requeued.has_waited)

    end(old)

    assert requeued.answer() == "trained"
    assert [claim._job_of(path.name) for path in claims_in(folder)] == ["requeued"], "its restarts need not wait again"


@pytest.mark.slow
@pytest.mark.parametrize(
    ("next_id", "end"),
    [
        ("old", lambda job: None),
        ("old", Process.freeze),
        ("new", Process.kill),
        ("new", lambda job: job.do("fork_a_loader") and job.kill()),
        ("new", lambda job: job.do("finish")),
    ],
    ids=["replaced", "replaced and frozen", "killed", "its loader lives on", "exports its model"],
)
def test_a_successor_does_not_wait(start, next_id, end):
    old = start("old")
    old.do("train")
    end(old)

    successor = start(next_id)

    assert (successor.do("train"), successor.has_waited()) == ("trained", False)


@pytest.mark.slow
def test_without_locks_a_job_trains_and_leaves_no_file(start, folder):
    job = start("job")
    job.do("lose_locks")
    assert (job.do("train"), claims_in(folder)) == ("trained", [])


def test_a_rival_that_steps_back_and_claims_again_under_the_same_name_is_not_ignored(monkeypatch):
    """At a URL, two jobs that start together do that."""
    monkeypatch.setattr(claim, "sleep", Mock())
    monkeypatch.setattr(claim, "PATIENCE_SECONDS", 0.0)
    claims = Mock(list_live=lambda: ["_trains-rival-all.lock"], read_beat=Mock(side_effect=[None, None, 1, 2]))

    with pytest.raises(TrainingRefused, match="rival"):
        claim.take(claims)


@pytest.mark.parametrize(
    ("said_at", "pause", "limit_ends_at"), [(0.0, 0.0, 0.0), (990.0, 0.0, 1600.0), (990.0, 1800.0, 2790.0)]
)
def test_a_transfer_shortens_no_pause_and_sets_no_first_limit(monkeypatch, said_at, pause, limit_ends_at):
    slot = {AT: said_at, PAUSE: pause}
    monkeypatch.setattr(worker, "_slot", lambda: slot)
    monkeypatch.setattr(worker, "monotonic", lambda: 1000.0)

    worker._allow_transfer(600)

    assert slot[AT] + slot[PAUSE] == limit_ends_at
