"""Real jobs whose launcher is killed or suspended. ``tests/launcher/guard`` has the rules."""

from __future__ import annotations

import signal

import psutil
import pytest

from tests.jobs.launcher import CONF
from tests.jobs.queries import wait_for_log, wait_for_world
from tests.tiers import before_release

pytestmark = [pytest.mark.needs_torch, pytest.mark.slow]


@pytest.mark.parametrize("worker", ["advancing", before_release("all_reduce")])
def test_nothing_of_a_job_outlives_its_killed_launcher(make_job, tmp_path, end, worker):
    settings = {"worker": worker, "workers_per_node": 2, "arguments": [f"--until={end}"]}
    job = make_job("1", backend="folder", endpoint=str(tmp_path / "rdzv"), **settings)
    node = job.start("a")
    job.wait(lambda: len(node.worker_pids()) == 2, "the workers")

    node.signal(signal.SIGKILL)
    job.wait(lambda: not node.worker_pids() and node.process.poll() and not list(job.processes()), "the end of all")


def test_the_worker_of_a_suspended_launcher_makes_no_step_beside_its_spare_or_after_it(make_job, tmp_path, end):
    conf = {**CONF, "keep_alive_interval": 5}  # the default, which decides how soon a spare takes over
    job = make_job("1", backend="folder", endpoint=str(tmp_path / "rdzv"), conf=conf, arguments=[f"--until={end}"])
    first = job.start("first")
    wait_for_world(job, 1, "first")
    spare = job.start("spare")
    wait_for_log(job, spare, "is a spare")
    (worker,) = first.worker_pids()

    first.signal(signal.SIGSTOP)
    job.wait(lambda: psutil.Process(worker).status() == psutil.STATUS_STOPPED, "the pause of the worker")
    wait_for_world(job, 1, "spare")

    first.signal(signal.SIGCONT)
    job.wait(lambda: not first.worker_pids(), "the end of the old worker")
    assert first.progress()[-1]["at"] < spare.progress()[0]["at"]

    end.touch()
    job.expect_to_end_well()
    assert not list(job.processes())
