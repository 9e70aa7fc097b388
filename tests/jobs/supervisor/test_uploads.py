"""What the launcher and its guard do for ``Checkpoints`` at a URL. A held upload sends nothing, as before a retry."""

from __future__ import annotations

import os
import signal

import pytest
from rdzv_redis import RedisServer

from rdzv_launcher.guard.running_save import GAP_SECONDS
from tests.jobs.launcher import CONF
from tests.jobs.queries import wait_for_log, with_rank
from tests.s3 import NEEDS_S3

pytestmark = [
    *NEEDS_S3,
    pytest.mark.needs_torch,
    pytest.mark.slow,
    pytest.mark.timeout(600),
    pytest.mark.xdist_group("uploads"),
]

STATE = r"PUT \S+/state "


@pytest.fixture
def start(make_job, bucket, link, tmp_path):
    with RedisServer() as redis:

        def start_job(nnodes, names, *arguments, max_restarts=3, **conf):
            job = make_job(nnodes, backend="redis", endpoint=redis.endpoint, worker="uploads", patience=200)
            job.max_restarts = max_restarts
            job.conf = {**CONF, "keep_alive_interval": 20, **conf}
            job.arguments = [bucket.url, *arguments]
            job.environment = {"GLOO_SOCKET_IFNAME": "lo", "TMPDIR": str(tmp_path), **link.variables}
            for name in names:
                job.start(name)
            return job

        yield start_job


def resumed_steps(node):
    return [line["step"] for line in node.progress("resumed")]


def test_after_a_node_loss_sigterm_waits_for_the_upload(start, bucket, link):
    link.hold(STATE)
    job = start("1:2", "ab", "--wait-at=3")
    job.wait(lambda: link.is_holding and any("1-of-2" in path for path in bucket.list_objects()), "the upload")
    survivor = with_rank(job, 0)

    with_rank(job, 1).kill()
    wait_for_log(job, survivor, "A worker is saving, so SIGTERM waits")
    job.let_pass(3)
    link.release()

    job.wait(lambda: len(resumed_steps(survivor)) == 2, "the restart")
    assert resumed_steps(survivor) == [0, 2]


@pytest.mark.before_release
def test_the_guard_waits_for_the_upload_but_not_for_the_next(start, bucket, link):
    link.hold(STATE)
    job = start("1", "a")
    node = job.nodes["a"]
    job.wait(lambda: link.is_holding, "the upload")

    node.signal(signal.SIGKILL)
    job.let_pass(3 * GAP_SECONDS)
    link.release()

    job.wait(lambda: not node.worker_pids(), "the end of the worker")
    assert bucket.list_complete_steps() == [2]


@pytest.mark.before_release
def test_a_notice_waits_for_the_upload_of_the_last_step(start, bucket, link):
    link.hold(STATE)
    job = start("1", "a", "--every=1000000", leave_notice=200)
    node = job.nodes["a"]
    job.wait(lambda: node.progress("step"), "a step")

    node.signal(signal.SIGTERM)
    job.wait(lambda: link.is_holding, "the upload")
    job.let_pass(3)
    link.release()

    job.statuses()
    assert bucket.list_complete_steps() == [node.progress("step")[-1]["step"] + 1]


@pytest.mark.before_release
def test_the_launcher_removes_the_files_of_a_killed_worker(start, tmp_path):
    job = start("1", "", "--hang-in-write", max_restarts=0)
    job.fork_server = None  # a fork would keep the TMPDIR of its server
    node = job.start("a")
    job.wait(lambda: node.progress("wrote"), "the write")
    assert list(tmp_path.glob("rdzv-checkpoints-*/*/step-*/state"))

    os.kill(*node.worker_pids(), signal.SIGKILL)

    assert job.statuses() == {"a": 1}
    assert not list(tmp_path.glob("rdzv-checkpoints-*/*"))


@pytest.mark.before_release
def test_a_restart_that_finds_none_of_the_saves_is_refused(start, bucket):
    job = start("1", "a", "--every=1", "--wait-at=2")
    node = job.nodes["a"]
    job.wait(lambda: bucket.list_complete_steps() == [1, 2] and "Saved step 1" in node.log(), "two saves")

    bucket.files.rm(bucket.url, recursive=True)
    os.kill(*node.worker_pids(), signal.SIGKILL)

    assert job.statuses() == {"a": 1}
    assert f"This job has saved step 1 in {bucket.url}" in node.log()
    assert bucket.list_complete_steps() == []


@pytest.mark.before_release
def test_the_beats_of_a_claim_hide_no_hang(start):
    job = start("2", "ab", "--every=1000000", hang_timeout=10)
    job.wait(lambda: all(node.progress("step") for node in job.nodes.values()), "a step")
    watched = with_rank(job, 0)

    os.kill(*with_rank(job, 1).worker_pids(), signal.SIGSTOP)

    job.wait(lambda: watched.lives() == 2, "the restart")
