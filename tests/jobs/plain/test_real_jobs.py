"""The loop of ``Checkpoints`` under torchrun on Redis. Two nodes train for three epochs of four steps."""

from __future__ import annotations

import signal
from functools import partial

import pytest
from rdzv_redis import RedisServer

from tests.jobs.fork_server import ForkServer
from tests.jobs.launcher import CONF
from tests.jobs.queries import history, others, wait_for_log, with_rank
from tests.s3 import NEEDS_S3
from tests.tiers import before_release

pytestmark = [pytest.mark.needs_torch, pytest.mark.slow, pytest.mark.timeout(900), pytest.mark.xdist_group("plain")]


@pytest.fixture(scope="module")
def forks():
    with ForkServer(["s3fs", "rdzv_training.plain.loop"]) as server:
        yield server


@pytest.fixture
def start_job(make_job, forks):
    def start(*arguments, **conf):
        job = make_job("2", backend="redis", endpoint=redis.endpoint, worker="plain_loop", fork_server=forks)
        job.arguments, job.max_restarts, job.patience = arguments, 1, 200
        job.conf = {**CONF, "keep_alive_interval": 20, "exit_timeout": 0.5, "leave_notice": 200, **conf}
        job.environment = {"PET_RUN_PATH": "1", "PET_START_METHOD": "fork", "GLOO_SOCKET_IFNAME": "lo"}
        start_node(job, "a")
        start_node(job, "b")
        return job

    with RedisServer() as redis:
        yield start


@pytest.fixture(scope="module")
def known():
    return {}


@pytest.fixture
def undisturbed(known, start_job):
    """The checksum of each rank of the script without our lines. That job runs once."""
    if not known:
        job = start_job()
        job.expect_to_end_well()
        known.update(read_checksums(job))
    return known


def list_complete_steps(folder):
    complete = [each for each in folder.glob("step-*") if len(list(each.glob("ranks-done/*-of-2"))) == 2]
    return sorted(int(each.name.split("-")[1]) for each in complete)


def start_node(job, name):
    (own_folder := job.folder / f"disk-of-{name}").mkdir()
    return job.start(name, TMPDIR=str(own_folder))


def list_lines(job, event):
    return [line for node in job.nodes.values() for line in node.progress(event)]


def read_checksums(job):
    return {line["rank"]: line["checksum"] for line in list_lines(job, "ended")}


def list_steps_after_restart(job):
    return sorted({line["step"] for line in list_lines(job, "step") if line["round"] > 1})


def hold_with_a_spare(job, rank):
    """Return the node of this rank, once both workers wait, and a spare does too."""
    job.wait(lambda: len(list_lines(job, "held")) == 2, "both holds")
    node = with_rank(job, rank)
    wait_for_log(job, start_node(job, "spare"), "is a spare")
    return node


def needs_s3(test):
    for mark in NEEDS_S3:
        test = mark(test)
    return test


def kill_rank_0(start_job, place, list_steps):
    """Return the checksums."""
    job = start_job(f"--place={place}", "--hold-in=7")
    killed = hold_with_a_spare(job, rank=0)
    job.wait(lambda: list_steps() == [5], "the save")

    killed.kill()
    job.expect_to_end_well(*others(job, killed))

    assert list_steps_after_restart(job) == list(range(6, 13))
    assert list_steps() == [10, 12]
    return read_checksums(job)


def preempt_rank_1(start_job, place, step):
    """Return the checksums. No step may run twice."""
    job = start_job(f"--place={place}", f"--hold-in={step}")
    preempted = hold_with_a_spare(job, rank=1)

    preempted.signal(signal.SIGTERM)
    job.expect_to_end_well(*others(job, preempted))

    assert list_steps_after_restart(job) == list(range(step + 1, 13))
    return read_checksums(job)


@pytest.mark.before_release
def test_a_job_in_a_folder_ends_with_the_undisturbed_bits_after_a_kill(start_job, undisturbed, tmp_path):
    folder = tmp_path / "checkpoints"
    assert kill_rank_0(start_job, folder, partial(list_complete_steps, folder)) == undisturbed


@needs_s3
def test_a_job_at_a_url_ends_with_the_undisturbed_bits_after_a_kill(start_job, undisturbed, bucket):
    assert kill_rank_0(start_job, bucket.url, bucket.list_complete_steps) == undisturbed


@pytest.mark.parametrize("step", [8, before_release(7)])
def test_a_job_in_a_folder_ends_with_the_undisturbed_bits_after_a_preemption(start_job, undisturbed, tmp_path, step):
    assert preempt_rank_1(start_job, tmp_path / "checkpoints", step) == undisturbed


@needs_s3
@pytest.mark.before_release
def test_a_job_at_a_url_ends_with_the_undisturbed_bits_after_a_preemption(start_job, undisturbed, bucket):
    assert preempt_rank_1(start_job, bucket.url, 7) == undisturbed


@pytest.mark.before_release
def test_stall_timeout_allows_a_long_evaluation_and_ends_a_hang_in_the_next_pass(start_job, undisturbed, tmp_path):
    job = start_job(f"--place={tmp_path / 'checkpoints'}", "--evaluation=12", "--hold-in=7", stall_timeout=5)
    job.expect_to_end_well()

    assert len(list_lines(job, "held")) == 2, "the first round has outlasted the evaluation"
    assert "the job stopped at step 6" in str(history(job.endpoint, job.run_id, job.backend))
    assert list_steps_after_restart(job) == list(range(6, 13))
    assert read_checksums(job) == undisturbed
