"""The README's long job survives each kind of bad host."""

from __future__ import annotations

import pytest

from tests.engine.node.bad_hosts import BLAMED, DEFECTS
from tests.engine.node.long_jobs import SLOW_START, LongJob


@pytest.mark.parametrize("script", [{}, SLOW_START], ids=["quick start", "slow start"])
@pytest.mark.parametrize(("members", "bad"), [("ab", "a"), ("ab", "b"), ("abcd", "a"), ("abcd", "c")])
@pytest.mark.parametrize("kind", DEFECTS)
def test_the_spare_replaces_a_bad_host_and_no_healthy_host_is_drained(kind, members, bad, script):
    job = LongJob(members, spares="x", **script)

    job.have_defect(bad, DEFECTS[kind])

    assert job.ranks == members.replace(bad, "") + "x"
    assert job.drained == ([bad] if kind in BLAMED else [])
    assert len(job.rounds) <= (4 if kind in BLAMED else 13)
