"""When ``Checkpoints`` saves, what it tells the launcher, and what it rejects."""

from __future__ import annotations

import errno
import json
import logging
import os
import subprocess
import sys
import threading
from concurrent.futures import Future
from contextlib import nullcontext
from datetime import timedelta
from pathlib import Path
from unittest.mock import Mock, call

import pytest

from rdzv_core import worker
from rdzv_core.worker.checkpoints import Checkpoints, find_latest
from rdzv_launcher.worker.refusal import TrainingRefused
from rdzv_training.checkpoints import folder as folder_module
from rdzv_training.checkpoints import keeper, saver
from rdzv_training.checkpoints.ranks import Ranks, choose_device
from rdzv_training.folders import claim
from tests.training.checkpoints.jobs import Job, on_ranks, steps_in


@pytest.fixture
def launcher(monkeypatch):
    launcher = Mock()
    launcher.notice.return_value = None
    for name in ("notice", "progress", "saved"):
        monkeypatch.setattr(worker, name, getattr(launcher, name))
    return launcher


@pytest.fixture
def clock(monkeypatch):
    clock = Mock(now=0.0)
    monkeypatch.setattr(saver, "monotonic", lambda: clock.now)
    return clock


def ended_with(result):
    future = Future()
    future.set_result(result)
    return future


def slow_save(launcher):
    """Return the future of a save that ends only when the training announces its next pause."""
    writing = Future()

    def progress(*_, pause=0, **__):
        if pause and not writing.done():
            writing.set_result(None)

    launcher.progress.side_effect = progress
    return writing


@pytest.mark.parametrize(
    ("every", "notice_every", "steps", "saved"),
    [
        (10, 1, range(1, 26), [10, 20, 25]),
        (10, 1, range(1, 21), [10, 20]),
        (10, 1, range(4, 29, 4), [12, 20, 28]),
        (10, 7, range(1, 26), [10, 20, 25]),
        (10, 0, range(1, 26), [10, 20, 25]),
        (10, 1, [], []),
        (None, 1, range(1, 26), [25]),
        (timedelta(seconds=9), 1, range(1, 26), [9, 18, 25]),
        (timedelta(seconds=9), 4, range(1, 26), [12, 24, 25]),
    ],
)
def test_which_steps_are_saved_if_each_takes_a_second(tmp_path, clock, every, notice_every, steps, saved):
    job = Job(tmp_path, every=every, notice_every=notice_every, keep=None)
    for step in steps:
        job.step = clock.now = step
        job.checkpoints.after_step(step)
    job.finish()
    assert steps_in(tmp_path) == saved


@pytest.mark.parametrize(("notice_every", "collectives"), [(1, 100), (10, 10), (0, 0)])
def test_only_a_check_costs_a_collective(tmp_path, launcher, monkeypatch, notice_every, collectives):
    job = Job(tmp_path, every=None, notice_every=notice_every)
    all_reduce = Mock(side_effect=list)
    monkeypatch.setattr(Ranks, "_all_reduce_max", all_reduce)

    job.train(1)
    assert launcher.notice.called == bool(notice_every), "the launcher learns at once that this script saves"

    all_reduce.reset_mock()
    launcher.reset_mock()
    job.train(101)
    assert (all_reduce.call_count, launcher.progress.call_count) == (collectives, 100)


def test_a_save_is_within_a_pause_that_the_step_ends(tmp_path, launcher):
    Job(tmp_path, during=lambda _: launcher.progress.assert_called_with(pause=42), pause=42).train(10)
    assert launcher.progress.call_args == call(10, work=0.0)


@pytest.mark.parametrize("go_on", [lambda job: job.train(11), Job.finish], ids=["step", "finish"])
def test_an_ended_background_save_becomes_the_latest_at_the_next_call(tmp_path, go_on):
    job = Job(tmp_path, during=lambda _: ended_with(None)).train(10)
    job.checkpoints._saver._background.wait()

    go_on(job)

    assert job.checkpoints.latest == find_latest(tmp_path) is not None
    job.finish()


def test_no_rank_writes_before_all_have_created_the_folder_for_the_marks(tmp_path, monkeypatch):
    """A late rank could otherwise bring that folder back, while another job deletes the save."""
    events = []
    monkeypatch.setattr(Ranks, "_all_reduce_max", lambda _, numbers: events.append("collective") or list(numbers))
    monkeypatch.setattr(
        folder_module, "create_folder", lambda path: events.append(path.name) or path.mkdir(exist_ok=True)
    )

    Job(tmp_path, during=lambda _: events.append("write")).train(10).finish()

    assert "collective" in events[events.index("ranks-done") : events.index("write")]


def test_save_and_finish_wait_within_a_pause_and_end_it(tmp_path, launcher, monkeypatch):
    job = Job(tmp_path, pause=42).train(1)
    monkeypatch.setattr(Ranks, "_all_reduce_max", lambda _, numbers: launcher.wait() and list(numbers))

    for method in (lambda: job.checkpoints.save(1), job.finish):
        launcher.reset_mock()
        method()
        assert launcher.mock_calls[0] == call.progress(pause=42)
        assert launcher.mock_calls[-2:] == [call.wait(), call.progress()]


@pytest.mark.parametrize(("notice_every", "step"), [(1, 13), (5, 15)])
def test_at_a_notice_both_background_saves_are_complete_before_saved(tmp_path, launcher, notice_every, step):
    job = Job(tmp_path, during=lambda _: slow_save(launcher), notice_every=notice_every).train(12)
    assert find_latest(tmp_path) is None

    launcher.notice.return_value = "a notice"
    launcher.saved.side_effect = SystemExit
    with pytest.raises(SystemExit):
        job.train(19)

    launcher.saved.assert_called_once_with(wait=True)
    assert (steps_in(tmp_path), Job(tmp_path).step) == ([10, step], step)


def test_all_ranks_save_if_only_one_has_a_notice(tmp_path, launcher):
    own = threading.local()
    launcher.notice.side_effect = lambda: "a notice" if own.rank == 1 else None

    def train(rank):
        own.rank = rank
        return Job(tmp_path).train(1).checkpoints.latest.name

    assert [rank.result() for rank in on_ranks(2, train)] == [find_latest(tmp_path).name] * 2


def test_a_slow_background_save_is_awaited_only_after_its_pause(tmp_path, launcher, clock):
    job = Job(tmp_path, during=lambda _: slow_save(launcher), every=timedelta(seconds=10), pause=100)
    saved = []
    for now in (10, 119, 120):
        clock.now = now
        job.train(job.step + 1)
        saved.append(steps_in(tmp_path))
    job.finish()
    assert saved == [[1], [1], [1, 3]]


def test_a_failed_background_save_is_logged_and_raised_and_does_not_count(tmp_path, caplog):
    writing = Future()
    job = Job(tmp_path, during=lambda _: writing, notice_every=100).train(10)

    writing.set_exception(OSError("the disk is full"))

    for next_call in (job.finish, lambda: job.train(11)):
        with pytest.raises(OSError, match="the disk is full"):
            next_call()
    assert "the disk is full" in caplog.text
    assert find_latest(tmp_path) is None


@pytest.mark.parametrize("failing", [None, "staging_completion", "upload_completion"])
def test_a_save_with_a_stager_counts_only_if_its_copy_and_its_upload_succeed(tmp_path, failing):
    futures = {"staging_completion": Future(), "upload_completion": Future()}
    for name, future in futures.items():
        if name == failing:
            future.set_exception(OSError("the disk is full"))
        else:
            future.set_result(None)
    response = type("AsyncSaveResponse", (), futures)()

    with pytest.raises(OSError, match="the disk is full") if failing else nullcontext():
        Job(tmp_path, during=lambda _: response).train(10).finish()
    assert (find_latest(tmp_path) is None) == bool(failing)


def test_a_future_whose_result_is_a_failed_future_does_not_count(tmp_path):
    starting, writing = Future(), Future()
    starting.set_result(writing)
    writing.set_exception(OSError("the disk is full"))
    with pytest.raises(OSError, match="the disk is full"):
        Job(tmp_path, during=lambda _: starting).train(10).finish()
    assert find_latest(tmp_path) is None


@pytest.mark.parametrize("clock_error", [0, -(10**12)], ids=["stands still", "has gone back"])
def test_each_further_save_of_a_step_wins_whatever_the_clock_says(tmp_path, monkeypatch, clock_error):
    now = 1_800_000_000 * 10**9
    monkeypatch.setattr(keeper, "time_ns", lambda: now)
    job = Job(tmp_path, keep=None)
    saves = [job.train(10).finish()]
    monkeypatch.setattr(keeper, "time_ns", lambda: now + clock_error)

    for chance in (999, 0, 0):
        monkeypatch.setattr(keeper, "secrets", Mock(randbelow=Mock(return_value=chance)))
        job.checkpoints.save(10)
        saves.append(job.finish())

    assert saves == sorted(set(saves))
    assert find_latest(tmp_path) == saves[-1]


@pytest.mark.parametrize("every", [10, None])
def test_an_extra_save_within_a_step_does_not_replace_the_save_after_it(tmp_path, every):
    job = Job(tmp_path, every=every).train(9)
    job.checkpoints.save(10)  # its state is still 9
    job.train(10).finish()
    assert Job(tmp_path).step == 10


def test_a_single_checkpoint_is_rejected_as_the_folder(tmp_path):
    checkpoint = Job(tmp_path).train(10).finish()
    with pytest.raises(ValueError, match="is a single checkpoint"):
        Job(checkpoint)


def test_only_rank_0_logs_the_first_start_each_save_and_the_resume(tmp_path, caplog, clock):
    caplog.set_level(logging.INFO, "rdzv_core")

    on_ranks(2, lambda _: Job(tmp_path, during=lambda _: clock.configure_mock(now=2.5)).train(10).finish())
    on_ranks(2, lambda _: Job(tmp_path))

    folder = find_latest(tmp_path)
    began, saved, resumed = caplog.messages
    assert began == f"There is no checkpoint in {tmp_path}. A save is due every 10 steps."
    assert saved == f"Saved step 10 to {folder} in 2.5 s."
    assert resumed == f"Resuming after step 10 from {folder} (found in 0.0 s)."


@pytest.mark.parametrize(
    ("every", "interval"),
    [(1, "A save is due every step"), (timedelta(10), "A save is due every 10 days"), (None, "Regular saves are off")],
)
def test_a_first_start_logs_its_absolute_folder_and_its_interval(tmp_path, monkeypatch, caplog, every, interval):
    caplog.set_level(logging.INFO, "rdzv_core")
    monkeypatch.chdir(tmp_path)
    Job("checkpoints", every=every)
    assert f"There is no checkpoint in {tmp_path}/checkpoints. {interval}" in caplog.text


def test_rank_0_reports_the_start_of_its_training_and_each_complete_save(tmp_path, monkeypatch):
    Job(tmp_path).train(10).finish()
    monkeypatch.setattr(saver, "saved_work", saved_work := Mock())

    on_ranks(2, lambda _: Job(tmp_path).finish())  # an evaluation
    on_ranks(2, lambda _: Job(tmp_path).train(25).finish())

    saves = [call.note(tmp_path, 20), call.note(tmp_path, 25)]
    assert saved_work.mock_calls == [call.begin(tmp_path, 10, reported_step=11), *saves, call.finish(tmp_path)]


@pytest.mark.parametrize("method", [Checkpoints.after_step, Checkpoints.save])
def test_without_a_launcher_all_ranks_raise_at_a_refusal_and_nothing_is_saved_or_deleted(tmp_path, monkeypatch, method):
    Job(tmp_path).train(20).finish()
    monkeypatch.setattr(claim, "claim", Mock(side_effect=TrainingRefused("the cause")))

    errors = [rank.exception() for rank in on_ranks(3, lambda _: method(Job(tmp_path, keep=1).checkpoints, 30))]

    assert [type(error) for error in errors] == [TrainingRefused] * 3
    assert str(errors[0]) == "the cause"
    assert steps_in(tmp_path) == [10, 20]


def test_under_our_launcher_no_other_rank_hides_the_cause_of_a_refusal(tmp_path, monkeypatch):
    job = Job(tmp_path)
    monkeypatch.setattr(saver, "has_launcher", Mock())
    monkeypatch.setattr(claim, "claim", Mock(side_effect=TrainingRefused("the cause")))
    monkeypatch.setattr(Ranks, "_all_reduce_max", all_reduce := Mock())

    for step in (1, 2):  # a script that catches the error is refused again
        with pytest.raises(TrainingRefused, match="the cause"):
            job.checkpoints.after_step(step)
    assert not all_reduce.called


def test_a_read_only_folder_can_be_loaded(tmp_path, monkeypatch, caplog):
    Job(tmp_path).train(10).finish()
    monkeypatch.setattr(Path, "touch", Mock(side_effect=OSError(errno.EROFS, "read-only")))
    assert Job(tmp_path).step == 10
    assert "saves may fail" in caplog.text


@pytest.mark.parametrize(
    "result", [None, 17, "a path", subprocess.CompletedProcess("cp", 0), type("Metadata", (), {})()]
)
def test_the_result_of_a_blocking_call_is_ignored(tmp_path, result):
    assert Job(tmp_path, during=lambda _: result).train(10).finish()


@pytest.mark.parametrize(
    ("during", "error"),
    [
        (lambda _: False, "has returned False"),
        (lambda _: subprocess.CompletedProcess("cp", 1), "has exited with 1"),
        (lambda _: ended_with(False), "has returned False"),
        (lambda _: ended_with(ended_with(subprocess.CompletedProcess("cp", -9))), "has exited with -9"),
        (lambda _: threading.Thread(), "has returned a Thread"),
        (lambda folder: (folder / "state").unlink(), "must save into the folder"),
        (lambda folder: (folder / "ranks-done").rmdir(), "was deleted during its save"),
    ],
)
@pytest.mark.usefixtures("any_mount")
def test_a_doubtful_save_raises_and_replaces_no_checkpoint(tmp_path, during, error):
    good = Job(tmp_path).train(10).finish()

    with pytest.raises((TypeError, RuntimeError), match=error):
        Job(tmp_path, during, keep=1).train(20).finish()

    assert find_latest(tmp_path) == good


@pytest.mark.parametrize(
    ("step", "error"),
    [(0, "cannot follow"), (1, "cannot follow"), (10, "cannot follow step 10"), (11.5, "whole number")],
)
def test_a_step_that_does_not_follow_the_resume_is_rejected(tmp_path, step, error):
    Job(tmp_path).train(10).finish()
    with pytest.raises(ValueError, match=error):
        Job(tmp_path).checkpoints.after_step(step)


@pytest.mark.parametrize("method", [Checkpoints.after_step, Checkpoints.save])
def test_ranks_at_different_steps_all_raise(tmp_path, method):
    for rank in on_ranks(2, lambda rank: method(Job(tmp_path).checkpoints, 3 + rank)):
        assert "different steps, from 3 to 4" in str(rank.exception())


@pytest.mark.usefixtures("any_mount")
@pytest.mark.parametrize(("disks", "named"), [("ab", 1), ("aaba", 2), ("abaa", 1), ("baa", 2)])
def test_ranks_with_local_disks_all_raise_and_name_one_that_differs_from_rank_0(tmp_path, disks, named):
    for rank in on_ranks(len(disks), lambda rank: Job(tmp_path / disks[rank])):
        assert f"Some ranks, such as rank {named}, do not see rank 0's files" in str(rank.exception())
        assert not isinstance(rank.exception(), TrainingRefused), "a late mount can cure it"


def test_several_workers_need_a_process_group(tmp_path, monkeypatch):
    monkeypatch.setenv("WORLD_SIZE", "2")
    with pytest.raises(RuntimeError, match="Call init_process_group"):
        Job(tmp_path)


@pytest.mark.parametrize(
    "wrong",
    [
        {"folder": "ftp://host/run"},
        {"write": None},
        *({"every": value} for value in (0, 1.5, True, "10m", timedelta(seconds=-1))),
        *({"keep": value} for value in (0, -1, True)),
        *({"pause": value} for value in (0, float("nan"), timedelta(minutes=1))),
        {"notice_every": -1},
        {"notice_every": 0, "every": timedelta(minutes=1)},
    ],
    ids=str,
)
def test_a_wrong_argument_is_named(tmp_path, wrong):
    with pytest.raises((ValueError, TypeError), match=next(iter(wrong))):
        Checkpoints(**{"folder": tmp_path, "write": print, "every": 10, **wrong})


@pytest.mark.parametrize(
    ("config", "device"),
    [("cpu:gloo,cuda:gloo", "cpu"), ("cuda:nccl", "cuda"), ("cpu:gloo,cuda:nccl2", "cuda"), ("xpu:xccl", "xpu")],
)
def test_the_collectives_use_the_device_of_the_training(config, device):
    assert choose_device(config) == device


@pytest.mark.before_release
@pytest.mark.needs_torch
@pytest.mark.timeout(300)
@pytest.mark.parametrize("mode", ["training", "inference"])
def test_ddp_workers_exit_if_they_free_their_group_right_after_finish(tmp_path, mode):
    program = [sys.executable, Path(__file__).with_name("exit_after_finish.py"), tmp_path, mode]
    environment = {**os.environ, "OMP_NUM_THREADS": "1", "GLOO_SOCKET_IFNAME": "lo"}
    ended = subprocess.run(program, env=environment, capture_output=True, text=True, check=True)
    assert set(json.loads(ended.stdout)) == {0}, ended.stderr
