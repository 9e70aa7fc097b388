"""A round that begins at step 0 after an earlier one got far."""

from __future__ import annotations

from pathlib import Path

import pytest

from rdzv_core.torchrun.watchers.furthest_step import KEY, Furthest, Reached
from rdzv_core.worker.board import RECOUNTED, Slot
from tests.jobs.launcher import CONF, MakeJob
from tests.jobs.looking import history, rdzv


def said(*steps: int) -> Slot:
    """The slot of a worker that has reported these steps."""
    first = steps[0] if list(steps) == sorted(steps) else RECOUNTED
    return Slot(at=1, step=steps[-1], calls=len(steps), first=first)


FAR, NO_STEPS = said(*range(1, 51)), Slot(at=1, calls=500)


@pytest.mark.parametrize(
    ("earlier", "now", "first"),
    [
        pytest.param([FAR], said(1, 2), 1, id="from step 1"),
        pytest.param([FAR], said(*range(900)), 0, id="already beyond the old step at the first look"),
        pytest.param([FAR, Slot(), said(1, 2, 3)], said(1, 2), 1, id="after short rounds"),
        pytest.param([said(0, 100, 200)], said(0, 100), 0, id="a report in each hundred steps"),
        pytest.param([FAR], said(0, 0, 0, 1), 0, id="several reports in a step"),
        pytest.param([FAR], said(41, 42), None, id="from a checkpoint"),
        pytest.param([FAR], said(0), None, id="the checkpoint may still be loaded"),
        pytest.param([FAR], said(0, 41, 42), None, id="step 0 before the checkpoint is loaded"),
        pytest.param([FAR, said(0, 51, 52)], said(0, 51, 52), None, id="the same twice"),
        pytest.param([said(*range(1, 20))], said(1, 2), None, id="a few steps"),
        pytest.param([said(*range(50), *range(30)), FAR], said(0, 1), None, id="steps of each epoch"),
        pytest.param([FAR], said(48, 49, 0, 1), None, id="a new epoch before the first look"),
        pytest.param([NO_STEPS], said(0, 1), None, id="no steps before"),
        pytest.param([FAR], NO_STEPS, None, id="no steps now"),
        pytest.param([Slot(step=float("inf"))], said(0, 1), None, id="no number"),
    ],
)
def test_which_rounds_have_started_over(earlier: list[Slot], now: Slot, first: int | None):
    reached = Reached()
    for number, slot in enumerate(earlier, 1):
        reached.end(number, [slot, Slot()])
    assert reached.first_step_again(9, [Slot(), now]) == first
    assert reached.first_step_again(9, [Slot(), now]) is None


@pytest.mark.needs_torch
@pytest.mark.parametrize("steps", [(0, 30, 50), (50, 30, 0), (30, 50, 50)])
def test_the_members_agree_on_the_furthest_step(steps: tuple[int, ...]):
    import torch.distributed as dist

    store, members = dist.HashStore(), [Reached() for _ in steps]
    store.set(KEY, "what no release writes")
    for member, step in zip(members, steps, strict=True):
        member.furthest = Furthest(step=step, round=1) if step else Furthest()
        member.offer(store)
    for member in members:
        member.learn(store)
    assert {member.furthest for member in members} == {Furthest(step=50, round=1)}


FORGETS = """
import os, sys, time
from rdzv_core import worker

for step in range(1, 51):
    worker.progress(step)
print("AT STEP 50", flush=True)
if os.environ["RDZV_ROUND"] != "3":
    time.sleep(600)
"""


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
    warning = f"of run '{job.run_id}' begins at step 1, although round 1 reached step 50."
    job.wait(lambda: all(f"Round 2 {warning}" in node.log() for node in (b, c)), "the warnings")
    b.kill()
    d = job.start("d")
    job.expect_to_end_well("c", "d")

    assert "although" not in a.log()
    assert [node.log().count(f"Round 3 of run '{job.run_id}' begins at step 1,") for node in (c, d)] == [1, 1]
    events = history(job.endpoint, job.run_id, "folder")
    assert [event["round"] for event in events if event["event"] == "started_over"] == [2, 3]
    assert "no checkpoint is loaded" in rdzv(job.endpoint, "folder", "show", job.run_id)
