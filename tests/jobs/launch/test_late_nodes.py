"""Which launchers may take a place in a running job."""

from __future__ import annotations

import datetime
import os

import pytest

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
