"""Which provisional stop gives the saves of a job: to a spare that takes over, and to those who look at the run."""

from __future__ import annotations

import json
from dataclasses import replace

import pytest

from rdzv_core.api import SavedWork
from rdzv_core.events import RoundCompleted, RoundDecided
from rdzv_engine.history.entries import JobStopped, decode_event, encode_event
from rdzv_engine.history.saves import add_saved_work, find_last_save, find_witnessed_work, find_work_of_lost_job

ABOUT = {"run_id": "job", "backend": "memory"}
WORK = SavedWork(
    folder_checksum=7, pattern_checksum=9, first_step=4, step=30, save_count=3, saved_at=1_800_000_000.0, host="gpu-2"
)


def saved(step: int | None, round: int = 1, node_id: str = "a") -> JobStopped:
    return JobStopped(**ABOUT, node_id=node_id, round=round, reason="", saved_step=step)


def decided(round: int) -> RoundDecided:
    return RoundDecided(**ABOUT, node_id="a", round=round, round_id="r", world=1, reason="")


def completed(round: int, node_id: str) -> RoundCompleted:
    return RoundCompleted(**ABOUT, node_id=node_id, round=round, round_id="r", rank=0, world=1, waited=0.0)


@pytest.mark.parametrize("work", [WORK, replace(WORK, saved_at=None)])
def test_an_entry_keeps_each_field(work: SavedWork):
    stop = decode_event(encode_event(add_saved_work(saved(None), work)))
    assert find_witnessed_work([stop], (), range(1, 2)) == work


def test_an_entry_of_0_1_26_opens_and_has_no_save():
    entry = {"event": "job_stopped", **ABOUT, "node_id": "a", "round": 1, "reason": "", "step": 7, "step_at": ""}
    stop = decode_event(json.dumps(entry).encode())
    assert (stop.step, find_last_save([stop], {"a"}), find_witnessed_work([stop], (), range(9))) == (7, None, None)


@pytest.mark.parametrize(
    ("at_arrival", "later", "step"),
    [
        pytest.param([], [saved(10), saved(20), decided(2)], 20, id="the member has saved"),
        pytest.param([saved(10)], [decided(2)], None, id="the job was killed before the spare came"),
        pytest.param([saved(10, 2)], [saved(5)], 5, id="a killed job has had more rounds"),
        pytest.param([], [saved(20), saved(10, 2, "b")], 10, id="the next rank 0 has gone back"),
        pytest.param([], [saved(10), saved(None, 1, "b")], 10, id="a leader has written too"),
        pytest.param([], [saved(10), decided(1)], None, id="another job has begun"),
        pytest.param([], [saved(10, 3)], None, id="the entry is of no earlier round"),
        pytest.param([], [saved(-1), saved(10**400)], None, id="the numbers are impossible"),
    ],
)
def test_a_spare_trusts_only_what_its_own_job_has_written_since_it_came(at_arrival, later, step):
    work = find_witnessed_work([*at_arrival, *later], at_arrival, range(1, 3))
    assert getattr(work, "step", None) == step


@pytest.mark.parametrize(
    ("at_arrival", "later", "step"),
    [
        pytest.param([], [saved(10), saved(20, 3), decided(1)], 20, id="the member has died beside the spare"),
        pytest.param([saved(10)], [decided(1)], None, id="the job was killed before the new one came"),
        pytest.param([], [saved(10), replace(saved(10), interrupted=True)], None, id="the user has pressed Ctrl-C"),
        pytest.param([], [replace(saved(10), leave_kind="preempted")], None, id="the user has cancelled the job"),
        pytest.param([], [saved(10), decided(1), saved(None, 1, "b")], 10, id="the new job has written too"),
    ],
)
def test_a_spare_that_begins_a_new_job_knows_only_of_a_job_that_was_lost_beside_it(at_arrival, later, step):
    work = find_work_of_lost_job([*at_arrival, *later], at_arrival)
    assert getattr(work, "step", None) == step


@pytest.mark.parametrize(
    ("events", "step"),
    [
        pytest.param([decided(1), saved(None)], None, id="the script has its own saves"),
        pytest.param([saved(10), saved(None, 1, "b")], 10, id="a leader has written too"),
        pytest.param([saved(10), decided(2), completed(2, "a")], 10, id="the workers have restarted"),
        pytest.param([saved(20), completed(2, "b"), saved(10, 2, "b")], 10, id="the next rank 0 has gone back"),
        pytest.param([saved(10), decided(2), completed(2, "b")], None, id="the next rank 0 reports nothing"),
        pytest.param([saved(10, 1, "gone")], 10, id="rank 0 is lost"),
        pytest.param([saved(10, 1, "gone"), decided(1)], None, id="an earlier job"),
        pytest.param([saved(10**400), replace(saved(10), saved_at="noon")], None, id="the values are impossible"),
    ],
)
def test_readers_get_the_last_save_of_the_present_rank_0(events, step):
    assert getattr(find_last_save(events, {"a", "b"}), "saved_step", None) == step
