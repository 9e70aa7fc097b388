"""A round that begins at step 0 after an earlier one got far."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.jobs.launcher import CONF, MakeJob
from tests.jobs.queries import history, rdzv
from tests.jobs.snippets import FORGETS


@pytest.mark.needs_torch
@pytest.mark.slow
def test_each_node_warns_also_when_none_of_the_first_round_is_left(make_job: MakeJob, tmp_path: Path):
    (tmp_path / "train.py").write_text(FORGETS)
    job = make_job("2", backend="folder", endpoint=str(tmp_path / "rdzv"), worker=str(tmp_path / "train"))
    job.conf, job.max_restarts = {**CONF, "keep_alive_interval": 20}, 1
    a, b = job.start("a"), job.start("b")
    job.wait(lambda: "AT STEP 50" in a.log() and "AT STEP 50" in b.log(), "the first round")
    a.kill()
    c = job.start("c")
    warning = "Round 2 begins at step 1, although round 1 reached step 50."
    job.wait(lambda: all(warning in node.log() for node in (b, c)), "the warnings")
    b.kill()
    d = job.start("d")
    job.expect_to_end_well("c", "d")

    assert "although" not in a.log()
    assert [node.log().count("Round 3 begins at step 1,") for node in (c, d)] == [1, 1]
    events = history(job.endpoint, job.run_id, "folder")
    assert [event["round"] for event in events if event["event"] == "started_over"] == [2, 3]
    assert "no checkpoint is loaded" in rdzv(job.endpoint, "folder", "show", job.run_id)
