"""Real launchers that an exception ends. ``launcher/rules/test_accidents.py`` has the rule for their status."""

from __future__ import annotations

import json
import os
import signal

import pytest

from tests.jobs.launcher import FEWER_AT_FIRST, Job, MakeJob, Node
from tests.jobs.queries import rdzv, wait_for_log, wait_for_world

pytestmark = [
    pytest.mark.needs_torch,
    pytest.mark.slow,
    pytest.mark.parametrize("job_over_any_store", ["redis"], indirect=True),
]

REPLACED = {**FEWER_AT_FIRST, "fail_when_drained": True}
SECRET = "hunter2-hunter2"


def start(job: Job, name: str) -> Node:
    """Start a node with an error file, and with a log folder of its own, whose name contains a secret."""
    logs = job.folder / f"{name}-{SECRET}"
    error_file = job.folder / f"{name}.json"
    return job.start(name, PET_LOG_DIR=str(logs), TORCHELASTIC_ERROR_FILE=str(error_file), MY_TOKEN=SECRET)


def break_log_folder(job: Job, name: str) -> None:
    """Let the next start of the node's workers fail, as on a full disk."""
    logs = job.folder / f"{name}-{SECRET}"
    logs.rename(job.folder / f"{name}-old-logs")
    logs.touch()


def test_accident_in_a_running_job_gives_75_and_the_spare_takes_over(job_over_any_store: MakeJob, end):
    job = job_over_any_store("1:2", arguments=[f"--until={end}"], conf=REPLACED)
    start(job, "first")
    wait_for_world(job, 1, "first")
    sick = start(job, "sick")
    wait_for_world(job, 2, "first", "sick")
    wait_for_log(job, start(job, "spare"), "spare")

    break_log_folder(job, "sick")
    rdzv(job.endpoint, job.backend, "restart", job.run_id, "--yes")
    assert job.statuses("sick") == {"sick": 75}, job.story()
    wait_for_world(job, 2, "first", "spare")
    end.touch()
    job.expect_to_end_well("first", "spare")

    assert "Traceback" in sick.log()
    assert "Exiting with status 75" in sick.log().splitlines()[-1]
    stored = (job.folder / "sick.json").read_text()
    message = json.loads(stored)["message"]
    assert message["errorCode"] == 75
    assert "NotADirectoryError" in message["message"]
    assert "in _start_workers" in message["extraInfo"]["py_callstack"]
    assert SECRET not in stored


@pytest.mark.before_release
def test_accident_gives_1_without_fail_when_drained(job_over_any_store: MakeJob, end):
    job = job_over_any_store("1", arguments=[f"--until={end}"])
    first = start(job, "first")
    wait_for_world(job, 1, "first")
    wait_for_log(job, start(job, "sick"), "spare")

    break_log_folder(job, "sick")
    first.kill()

    assert job.statuses("sick") == {"sick": 1}, job.story()


def test_missing_program_on_the_first_node_gives_1(job_over_any_store: MakeJob):
    job = job_over_any_store("1")
    rendezvous = [f"--rdzv-backend={job.backend}", f"--rdzv-endpoint={job.endpoint}", f"--rdzv-id={job.run_id}"]

    node = job.run("a", ["torchrun", *rendezvous, "--no-python", "no-such-program"], RDZV_FAIL_WHEN_DRAINED="true")

    assert job.statuses() == {"a": 1}, job.story()
    assert "FileNotFoundError" in node.log()


@pytest.mark.before_release
def test_verdicts_give_1_to_nodes_that_have_found_a_running_job(job_over_any_store: MakeJob, end):
    job = job_over_any_store("1:2", arguments=[f"--until={end}"], conf=REPLACED)
    start(job, "first")
    wait_for_world(job, 1, "first")
    second = start(job, "second")
    wait_for_world(job, 2, "first", "second")
    wait_for_log(job, start(job, "spare"), "spare")

    job.nnodes = "1:3"
    start(job, "refused")
    assert job.statuses("refused") == {"refused": 1}, job.story()

    os.kill(second.worker_pids()[0], signal.SIGKILL)  # no restart is left
    assert set(job.statuses().values()) == {1}, job.story()
