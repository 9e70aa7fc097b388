"""Waits for jobs whose nodes have different releases."""

from __future__ import annotations

from tests.jobs.launcher import Job, Node
from tests.jobs.queries import wait_for_world, work_in_one_round

TODAY = "today"


def train_together(job: Job, *nodes: Node) -> None:
    job.wait(lambda: work_in_one_round(nodes), f"one round of {[node.name for node in nodes]}")
    wait_for_world(job, len(nodes), *(node.name for node in nodes))


def end_well(job: Job, *nodes: Node) -> None:
    (job.folder / "end").touch()
    job.expect_to_end_well(*(node.name for node in nodes))
