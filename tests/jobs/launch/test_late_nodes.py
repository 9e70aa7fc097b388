"""Which launchers may take a place in a running job."""

from __future__ import annotations

import datetime
import os

import pytest

from tests.jobs.launcher import CONF
from tests.jobs.queries import wait_for_log, wait_for_world

pytestmark = [pytest.mark.needs_torch, pytest.mark.slow, pytest.mark.timeout(240)]


def test_a_free_place_goes_to_a_replacement_and_not_to_a_second_job_or_a_smaller_node(make_job, tmp_path, end):
    job = make_job("2", backend="folder", endpoint=str(tmp_path / "rdzv"), worker="alone", max_restarts=1)
    job.workers_per_node = 2

    def start(name: str, day: datetime.date, *arguments: str):
        until = tmp_path / f"end-{day}"  # the worker has no other argument that could hold a date
        if not until.is_symlink():
            os.symlink(end, until)
        return job.start(name, f"--until={until}", *arguments)

    today = datetime.date.today()
    last_week = today - datetime.timedelta(days=7)
    stays, lost = start("stays", last_week), start("lost", last_week)
    wait_for_world(job, 4, "stays", "lost")
    lost.kill()
    wait_for_log(job, stays, "A lost node needs a replacement")

    second_job = start("second job", last_week, "--pace=0.5")
    job.workers_per_node = 1
    smaller = start("smaller", last_week)
    assert job.statuses("second job", "smaller") == {"second job": 1, "smaller": 69}, job.story()
    assert "Only a separate job needs its own --rdzv-id" in second_job.log()
    assert "If a GPU is missing, repair or replace this host" in smaller.log()
    assert (second_job.lives(), smaller.lives()) == (0, 0)

    job.workers_per_node = 2
    start("replacement", today)
    wait_for_world(job, 4, "stays", "replacement")
    end.touch()
    job.expect_to_end_well("stays", "replacement")


@pytest.mark.before_release
def test_a_node_that_a_scheduler_replaces_exits_with_69_if_its_command_differs(make_job, tmp_path, end):
    conf = {**CONF, "fail_when_drained": True}
    job = make_job("2", backend="folder", endpoint=str(tmp_path / "rdzv"), worker="alone", conf=conf)

    def start(name: str, stamp: str, *arguments: str):
        until = tmp_path / f"end-2027-01-05_{stamp}"
        if not until.is_symlink():
            os.symlink(end, until)
        return job.start(name, f"--until={until}", *arguments)

    start("a", "09-26")
    start("b", "09-26")
    wait_for_world(job, 2, "a", "b")

    spare = start("spare", "09-27")
    start("misfit", "09-26", "--pace=0.5")
    wait_for_log(job, spare, "is a spare")
    assert job.statuses("misfit") == {"misfit": 69}, job.story()

    end.touch()
    assert job.statuses("a", "b", "spare") == {"a": 0, "b": 0, "spare": 69}, job.story()
    assert "this node's program has not run" in spare.log()


@pytest.mark.before_release
def test_a_job_of_one_node_refuses_another_script_and_is_taken_over_by_its_spare(make_job, tmp_path, end):
    job = make_job("1", backend="folder", endpoint=str(tmp_path / "rdzv"), worker="alone", max_restarts=1)
    training = job.start("training", f"--until={end}")
    wait_for_world(job, 1, "training")
    spare = job.start("spare", f"--until={end}", "--pace=0.5")
    wait_for_log(job, spare, "is a spare")

    (tmp_path / "evaluate.py").write_text("")
    options = ",".join(f"{name}={value}" for name, value in CONF.items())
    command = ["torchrun", "--rdzv-backend=folder", f"--rdzv-endpoint={tmp_path / 'rdzv'}", f"--rdzv-id={job.run_id}"]
    command += ["--local-addr=127.0.0.1", f"--rdzv-conf={options}", str(tmp_path / "evaluate.py")]
    job.run("evaluation", command)
    assert job.statuses("evaluation") == {"evaluation": 1}, job.story()
    assert "but this node would execute evaluate.py" in job.nodes["evaluation"].log()

    training.kill()
    wait_for_world(job, 1, "spare")
    end.touch()
    job.expect_to_end_well("spare")
