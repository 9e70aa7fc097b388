"""The last release and today's code use one folder."""

from __future__ import annotations

import sys

import pytest

from tests.compat.mixed_jobs import TODAY, end_well, train_together
from tests.compat.releases import LATEST, MARKS, run
from tests.jobs.launcher import FEWER_AT_FIRST, Job

pytestmark = MARKS


OPEN = """
import os
from rdzv_folder.backend import FolderBackend
backend = FolderBackend(os.path.abspath("rdzv"), "night/7", 60)
"""

WRITE = """
backend.announce("leader", 1, b"first", 900)
backend.announce("member", 1, b"second", 900)
backend.withdraw("gone", 2, 900)
backend.set_state(b"state", backend.set_state(b"earlier")[1])
backend.publish("round", [b"page 0", b"page 1"], 900)
backend.remember(b"entry 1", 900)
backend.remember(b"entry 2", 900)
backend.keep_alive("leader", 1, 900, keep=900, group="round")
"""

READ_AND_GO_ON = """
assert backend.runs() == backend.remembered_runs() == ("night/7",)
roster = backend.roster()
assert [(each.node_id, each.record) for each in roster.records] == [("leader", b"first"), ("member", b"second")]
assert roster.withdrawn == {"gone"}
assert [backend.page("round", index) for index in (0, 1)] == [b"page 0", b"page 1"]
assert backend.history() == (b"entry 1", b"entry 2")
state, token = backend.get_state()
assert state == b"state"
assert not backend.announce("new", 1, b"", 900).leads
assert backend.set_state(b"next", token)[2]
for node in ("leader", "member", "new"):
    backend.withdraw(node, 2, 900)
backend.forget()
assert not os.listdir("rdzv")
"""

BOTH_WAYS = [(LATEST, TODAY), (TODAY, LATEST)]


@pytest.mark.parametrize("commits", BOTH_WAYS, ids="-".join)
def test_what_one_release_has_stored_opens_whole_in_the_other(release, tmp_path, commits):
    for commit, program in zip(commits, (WRITE, READ_AND_GO_ON), strict=True):
        run(sys.executable if commit == TODAY else release(commit).python, "-c", OPEN + program, cwd=tmp_path)


@pytest.mark.parametrize(("dies", "stays"), BOTH_WAYS)
def test_nodes_of_both_releases_meet_and_one_outlives_the_other(start, tmp_path, dies, stays):
    conf = {**FEWER_AT_FIRST, "last_call_timeout": 0.2}
    where = {"backend": "folder", "endpoint": str(tmp_path / "rdzv")}
    with Job(folder=tmp_path, nnodes="1:2", conf=conf, max_restarts=20, **where) as job:
        job.worker, job.arguments = "alone", [f"--until={tmp_path / 'end'}"]

        leader = start(job, dies)
        train_together(job, leader)
        survivor = start(job, stays)
        train_together(job, leader, survivor)

        leader.kill()
        train_together(job, survivor)
        end_well(job, survivor)
