"""The summary of a real job agrees with the times and the steps that its workers have logged."""

from __future__ import annotations

import re
from collections.abc import Iterator
from functools import partial
from typing import Any

import pytest
from rdzv_redis import RedisServer

from tests.jobs.launcher import Job, MakeJob, Node
from tests.jobs.queries import history, wait_for_log

pytestmark = [pytest.mark.needs_torch, pytest.mark.slow]

RESUMED_FROM = 100
NEEDS_NO_PEER = f"""
import itertools, time
from rdzv_core import worker
for step in itertools.count({RESUMED_FROM + 1}):
    time.sleep(0.1)
    worker.progress(step)
    print(f"step {{step}} at {{time.time()}};", flush=True)
"""
"""Each worker begins after the same checkpoint, and never saves."""


@pytest.fixture
def stepping_job(make_job: MakeJob) -> Iterator[MakeJob]:
    with RedisServer() as server:
        yield partial(make_job, backend="redis", endpoint=server.endpoint, worker="snippet", arguments=[NEEDS_NO_PEER])


def time_by_step(node: Node) -> dict[int, float]:
    return {int(step): float(at) for step, at in re.findall(r"step (\d+) at ([\d.]+);", node.log())}


def wait_for_summary(job: Job) -> dict[str, Any]:
    def read() -> dict[str, Any]:
        return history(job.endpoint, job.run_id, job.backend)[-1]

    job.wait(lambda: read()["rounds"] == 2 and read()["is_time_complete"], "the time of the restart")
    return read()


def test_the_time_lost_is_known_if_a_spare_replaces_the_only_member(stepping_job: MakeJob):
    job = stepping_job("1")
    member = job.start("member")
    wait_for_log(job, member, "step 101 ")
    spare = job.start("spare")
    wait_for_log(job, spare, "is a spare")
    job.wait(lambda: max(time_by_step(member)) > 120, "a provisional stop")

    member.kill()
    summary = wait_for_summary(job)

    # The last sign of life is up to one keep-alive interval older than the last step.
    logged = min(time_by_step(spare).values()) - max(time_by_step(member).values())
    assert summary["lost_seconds"] == pytest.approx(logged, abs=2.0)
    assert summary["repeated_steps"] is None


@pytest.mark.before_release
def test_the_steps_that_a_survivor_makes_alone_count_as_lost_time(stepping_job: MakeJob):
    job = stepping_job("2", max_restarts=1)
    survivor, victim = job.start("survivor"), job.start("victim")
    wait_for_log(job, victim, "step 110 ")

    victim.kill()
    wait_for_log(job, survivor, "cannot continue")
    step_at_loss = max(time_by_step(survivor))
    wait_for_log(job, survivor, f"step {step_at_loss + 40} ")
    job.start("replacement")
    summary = wait_for_summary(job)

    assert summary["repeated_steps"] == pytest.approx(step_at_loss - RESUMED_FROM, abs=20)
    assert summary["lost_seconds"] > 2.0
