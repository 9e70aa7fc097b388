"""One node trains, and a spare takes over. ``tests/training/checkpoints/test_saved_work.py`` has the rule itself."""

from __future__ import annotations

import json
import shutil
import signal
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from rdzv_redis import RedisServer

from rdzv_core.runs import open_run
from tests.jobs.launcher import CONF, Job, MakeJob, Node, python_path
from tests.jobs.queries import rdzv, wait_for_log
from tests.jobs.snippets import NO_PAUSES
from tests.tiers import before_release

pytestmark = [pytest.mark.needs_torch, pytest.mark.slow]

FOLDER = "/proc/self/cwd/checkpoints"


@pytest.fixture
def job(make_job: MakeJob) -> Iterator[Job]:
    with RedisServer() as server:
        job = make_job("1", backend="redis", endpoint=server.endpoint, worker="saves_steps", max_restarts=5)
        job.conf = {**CONF, "leave_notice": 30}
        job.arguments = ["--every=10"]
        yield job


def start(job: Job, name: str, address: str, disk: Path, **environment: str) -> Node:
    disk.mkdir(exist_ok=True)
    job.local_addr = address
    return job.start(name, RDZV_TEST_DISK=str(disk), **environment)


def start_pair(job: Job, disk: Path, disk_of_spare: Path, **environment: str) -> tuple[Node, Node]:
    """Return the member and the spare, when the history has a report that is newer than the spare."""
    member = start(job, "member", "127.0.0.2", disk)
    await_first_step(job, member)
    spare = start(job, "spare", "127.0.0.3", disk_of_spare, **environment)
    wait_for_log(job, spare, "is a spare")

    # The spare's first read may still include the next report.
    for _ in range(2):
        await_next_report(job)
    return member, spare


def show(job: Job) -> dict[str, Any]:
    return json.loads(rdzv(job.endpoint, job.backend, "show", job.run_id, "--json"))


def await_next_report(job: Job) -> None:
    last = show(job)["step"]
    job.wait(lambda: show(job)["step"] not in (last, None), "a new step in the history")


def await_first_step(job: Job, node: Node) -> int:
    job.wait(lambda: node.progress("step"), f"a step of {node.name}")
    return node.progress("step")[0]["step"]


def expect_refusal(job: Job, spare: Node) -> None:
    assert job.statuses("spare") == {"spare": 1}
    assert (spare.lives(), spare.progress("step")) == (1, [])
    refusal = next(line for line in spare.log().splitlines() if "This job has saved step" in line)
    assert all(word in refusal for word in (FOLDER, "(127.0.0.2)", "(127.0.0.3)")), refusal


@pytest.mark.parametrize("is_warm", [False, before_release(True)])
def test_a_spare_with_its_own_disk_is_refused_after_a_kill(job: Job, tmp_path: Path, is_warm: bool):
    (tmp_path / "sitecustomize.py").write_text(NO_PAUSES)
    warm = {"RDZV_WARM_WORKERS": "true", "PYTHONPATH": python_path(tmp_path)} if is_warm else {}
    member, spare = start_pair(job, tmp_path / "a", tmp_path / "b", **warm)
    job.wait(lambda: show(job)["saved_step"], "a save in the history")
    assert "The last checkpoint has step" in rdzv(job.endpoint, job.backend, "show", job.run_id)
    with open_run(job.endpoint, job.run_id, job.backend) as handler:
        assert FOLDER.encode() not in b"".join(handler.backend.history())
    if is_warm:
        wait_for_log(job, spare, "local rank 0 is ready")

    member.kill()

    expect_refusal(job, spare)
    assert ("starts warm" in spare.log()) == is_warm


def test_a_spare_with_its_own_disk_is_refused_if_the_only_save_was_at_the_preemption(job: Job, tmp_path: Path):
    job.arguments = []
    member, spare = start_pair(job, tmp_path / "a", tmp_path / "b")
    assert show(job)["saved_step"] == 0

    member.signal(signal.SIGTERM)

    expect_refusal(job, spare)


def test_a_spare_that_shares_the_folder_resumes_although_the_last_save_is_damaged(job: Job, tmp_path: Path):
    member, spare = start_pair(job, tmp_path / "a", tmp_path / "a")
    job.wait(lambda: (show(job)["saved_step"] or 0) >= 30, "three saves in the history")
    spare.signal(signal.SIGSTOP)
    member.kill()
    *_, earlier, last = sorted(path.parent for path in tmp_path.glob("a/checkpoints/step-*/ranks-done/"))
    shutil.rmtree(last / "ranks-done")

    spare.signal(signal.SIGCONT)

    assert 1 < await_first_step(job, spare) <= int(earlier.name.split("-")[1]) + 1


def test_a_killed_job_may_start_over_at_once_under_its_id(job: Job, tmp_path: Path):
    first = start(job, "first", "127.0.0.2", tmp_path / "a")
    await_first_step(job, first)
    job.wait(lambda: show(job)["saved_step"], "a save in the history")
    first.kill()
    shutil.rmtree(tmp_path / "a/checkpoints")

    second = start(job, "second", "127.0.0.3", tmp_path / "a")

    assert await_first_step(job, second) == 1
