"""Real launchers write torchrun's error file at our own exit statuses. ``beside_torchrun/`` has status 70."""

from __future__ import annotations

import json
import signal

import pytest

from tests.jobs.launcher import CONF, Job
from tests.jobs.queries import rdzv, wait_for_log, wait_for_world

pytestmark = [
    pytest.mark.needs_torch,
    pytest.mark.slow,
    pytest.mark.parametrize("job_over_any_store", ["redis"], indirect=True),
]


def start(job: Job, name: str) -> None:
    job.start(name, TORCHELASTIC_ERROR_FILE=str(job.folder / f"{name}.json"))


def read_error(job: Job, name: str) -> tuple[int, str]:
    message = json.loads((job.folder / f"{name}.json").read_text())["message"]
    return message["errorCode"], message["message"]


def test_only_the_preempted_node_of_a_successful_job_writes_an_error_file(job_over_any_store, end):
    job = job_over_any_store("1", arguments=[f"--until={end}"], conf={**CONF, "fail_when_drained": True})
    start(job, "preempted")
    wait_for_world(job, 1, "preempted")
    start(job, "replacement")
    wait_for_log(job, job.nodes["replacement"], "spare")

    job.nodes["preempted"].signal(signal.SIGTERM)
    wait_for_world(job, 1, "replacement")
    start(job, "spare")
    wait_for_log(job, job.nodes["spare"], "spare")
    end.touch()

    assert job.statuses() == {"preempted": 143, "replacement": 0, "spare": 0}, job.story()
    assert read_error(job, "preempted") == (143, "The launcher has received SIGTERM.")
    assert [path.name for path in job.folder.glob("*.json")] == ["preempted.json"]


@pytest.mark.before_release
def test_member_and_spare_of_a_closed_run_write_its_reason(job_over_any_store, end):
    job = job_over_any_store("1", arguments=[f"--until={end}"], conf={**CONF, "exit_timeout": 0})
    start(job, "member")
    wait_for_world(job, 1, "member")
    start(job, "spare")
    wait_for_log(job, job.nodes["spare"], "spare")

    rdzv(job.endpoint, job.backend, "close", job.run_id, "--yes")

    assert job.statuses() == {"member": 71, "spare": 71}, job.story()
    for name in job.nodes:
        status, reason = read_error(job, name)
        assert status == 71
        assert "closed" in reason
