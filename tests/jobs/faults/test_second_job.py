"""A job of two nodes starts in a folder in which the test's own process trains."""

from __future__ import annotations

import pytest

from rdzv_training.folders import claim
from tests.jobs.launcher import CONF

pytestmark = [pytest.mark.needs_torch, pytest.mark.timeout(400)]

TIMEOUT = 4


@pytest.fixture
def folder(tmp_path):
    folder = tmp_path / "checkpoints"
    folder.mkdir()
    claim.claim(folder)
    yield folder
    claim.release(folder)


@pytest.fixture
def start(make_job, tmp_path, folder):
    def start(patience, **settings):
        job = make_job(
            "2",
            backend="folder",
            endpoint=str(tmp_path / "meet"),
            worker="in_claimed_folder",
            arguments=[f"--checkpoints={folder}", f"--patience={patience}"],
            patience=150,
            **settings,
        )
        for name in "ab":
            job.start(name, GLOO_SOCKET_IFNAME="lo")
        return job

    return start


def logs(job):
    return "".join(node.log() for node in job.nodes.values())


@pytest.mark.before_release
def test_the_second_job_fails_after_one_start_with_the_cause(start, folder):
    job = start(patience=1, max_restarts=3)

    assert job.statuses() == {"a": 1, "b": 1}, job.story()
    assert [node.lives() for node in job.nodes.values()] == [1, 1]
    assert any(f"trains in {folder}" in node.log().splitlines()[-1] for node in job.nodes.values()), job.story()
    assert not list(folder.glob("step-*"))


@pytest.mark.before_release
@pytest.mark.parametrize("timeouts", [["hang_timeout"], ["stall_timeout"], ["hang_timeout", "stall_timeout"]], ids=str)
def test_the_wait_for_the_first_job_is_no_hang(start, folder, timeouts):
    job = start(patience=300, conf={**CONF, **dict.fromkeys(timeouts, TIMEOUT)})
    job.wait(lambda: "may still train" in logs(job), "the wait for the first job")
    job.let_pass(4 * TIMEOUT)

    claim.release(folder)

    job.expect_to_end_well()
    assert "Saved step 3" in logs(job)


@pytest.mark.before_release
def test_the_thread_of_a_claim_hides_no_hang_and_the_restart_does_not_wait(start, folder):
    claim.release(folder)

    job = start(patience=300, conf={**CONF, "hang_timeout": TIMEOUT}, environment={"HANGS": "1"}, max_restarts=1)

    job.expect_to_end_well()
    assert "Resuming after step 1" in logs(job)
    assert "may still train" not in logs(job)
