"""What happens to the jobs of several tests."""

from __future__ import annotations

from pathlib import Path

from tests.jobs.launcher import Job, MakeJob
from tests.jobs.queries import first_but_the_host, others, wait_for_world


def three_at_work(make: MakeJob, **settings: object) -> Job:
    """A job of three nodes, of which two would do."""
    job = make("2:3", **settings)
    for name in "abc":
        job.start(name)
    wait_for_world(job, 3, *"abc")
    return job


def replace_a_killed_node(make: MakeJob, end: Path, **settings: object) -> None:
    """What this project is for: three nodes train, one is killed, the others go on, and a new one comes in."""
    job = three_at_work(make, arguments=[f"--until={end}"], **settings)
    victim = first_but_the_host(job)
    survivors = others(job, victim)

    victim.kill()
    wait_for_world(job, 2, *survivors)
    job.start("new")
    wait_for_world(job, 3, *survivors, "new")
    assert {job.nodes[name].progress("begun")[-1]["round"] for name in (*survivors, "new")} == {3}

    end.touch()
    job.expect_to_end_well(*survivors, "new")
