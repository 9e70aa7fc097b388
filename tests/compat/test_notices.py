"""A preemption in a job whose nodes have different releases."""

from __future__ import annotations

import signal

import pytest

from tests.compat.mixed_jobs import TODAY
from tests.compat.releases import MARKS
from tests.jobs.launcher import CONF, Job

pytestmark = MARKS

BEFORE_EARLY_SIGTERM = "6f5ffbec"


@pytest.mark.before_release
@pytest.mark.parametrize("releases", [(BEFORE_EARLY_SIGTERM, TODAY), (TODAY, BEFORE_EARLY_SIGTERM)], ids=" leads ".join)
def test_beside_an_older_member_sigterm_comes_at_the_end_of_the_notice(start, releases, tmp_path):
    with Job(folder=tmp_path, backend="folder", endpoint=f"{tmp_path}/rdzv", nnodes="2") as job:
        job.worker = "saves_at_sigterm"
        job.arguments = [str(tmp_path), "1"]
        job.conf = {**CONF, "hang_timeout": 300, "leave_notice": 5}
        leader = start(job, releases[0])
        job.wait(lambda: any(tmp_path.glob("rdzv/*/run/run.lease")), "a leader")
        leaving = start(job, releases[1])
        job.wait(lambda: len(list(tmp_path.glob("trains-*"))) == 2, "the training")

        leaving.signal(signal.SIGTERM)

        assert job.statuses(leaving.name) == {leaving.name: 143}
        assert "nodes that have not saved in time: 2" in leader.log()
        assert len(list(tmp_path.glob("shard-*"))) == 2
