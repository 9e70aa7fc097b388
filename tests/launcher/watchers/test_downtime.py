"""What a restart has cost: how a launcher measures it, and how a history shows it."""

from __future__ import annotations

import json

import pytest

from rdzv_core.events import ProgressResumed, RankAssigned
from rdzv_engine.for_launcher import Restart
from rdzv_engine.runs.past import read_events
from rdzv_launcher.rules.signs import WorkerSigns
from rdzv_launcher.watchers.downtime import Downtime
from rdzv_launcher.watchers.interface import Emit
from tests.launcher.scenes import begun, look, snapshot


def resumed(outage: float) -> list[Emit]:
    return [Emit(ProgressResumed, {"rank": 0, "outage": outage, "last_round": 1, "repeated": None})]


def test_downtime_spans_from_the_last_step_to_the_next_across_failed_rounds():
    downtime, only_paused = begun(Downtime), WorkerSigns(progress_called_at=11, own_pause_ends_at=71)
    assert look(downtime, 1, WorkerSigns(progress_called_at=1, progress_count=1)) == [], "the first start is no restart"
    list(
        downtime.end(
            snapshot(
                10,
                WorkerSigns(progress_called_at=9, progress_count=5),
                WorkerSigns(progress_called_at=10, progress_count=6),
            )
        )
    )
    assert look(downtime, 11, WorkerSigns(), only_paused) == []
    list(downtime.end(snapshot(12, WorkerSigns(), only_paused)))
    assert look(
        downtime,
        20,
        WorkerSigns(),
        WorkerSigns(progress_called_at=14, progress_count=1),
        WorkerSigns(progress_called_at=15, progress_count=1),
    ) == resumed(4)
    assert look(downtime, 21, WorkerSigns(), WorkerSigns(progress_called_at=15, progress_count=2)) == []


@pytest.mark.parametrize(("rounds", "actions"), [((2, 3), resumed(600)), ((3,), [])])
def test_downtime_is_not_reported_by_a_node_that_missed_a_round(rounds: tuple[int, ...], actions: list[Emit]):
    downtime = begun(Downtime)
    list(downtime.end(snapshot(1, WorkerSigns(progress_called_at=1, progress_count=1))))
    for number in (1, *rounds):
        downtime.hear(RankAssigned(run_id="job", node_id="a", backend="redis", round=number, rank=1, world=2))
    assert look(downtime, 601, WorkerSigns(progress_called_at=601, progress_count=1)) == actions


def stepping(first: int, step: int, calls: int, **more: bool) -> WorkerSigns:
    return WorkerSigns(progress_called_at=20, first_step=first, step=step, progress_count=calls, **more)


@pytest.mark.parametrize(
    ("before", "after", "repeated"),
    [
        pytest.param(stepping(1, 57, 57), stepping(51, 51, 1), 7, id="from a checkpoint"),
        pytest.param(stepping(1, 57, 57), stepping(58, 60, 3), 0, id="saved at a notice"),
        pytest.param(stepping(10, 70, 7), stepping(60, 60, 1), 20, id="each tenth step is reported"),
        pytest.param(stepping(1, 57, 57), stepping(1, 2, 2), 57, id="no checkpoint"),
        pytest.param(stepping(0, 57, 58), stepping(0, 52, 3), 7, id="step 0 is said before the checkpoint is loaded"),
        pytest.param(stepping(1, 7, 57, has_step_gone_down=True), stepping(3, 3, 1), None, id="each epoch counts anew"),
    ],
)
def test_downtime_counts_the_steps_repeated_after_a_restart(
    before: WorkerSigns, after: WorkerSigns, repeated: int | None
):
    downtime = begun(Downtime)
    list(downtime.end(snapshot(10, before)))
    assert [action.facts["repeated"] for action in look(downtime, 21, after)] == [repeated]


@pytest.mark.parametrize(
    ("restarts", "first_step", "outage", "repeated"),
    [
        pytest.param([Restart.LOSS, Restart.LOSS], 51, 10, 19, id="its steps after the loss are in vain"),
        pytest.param([Restart.LOSS, Restart.LOSS], 101, 1, 13, id="it has saved after the loss"),
        pytest.param([Restart.LOSS, None], 51, 1, 63, id="the silent member has come back"),
        pytest.param([Restart.ADMISSION, Restart.ADMISSION], 51, 1, 63, id="no node is lost"),
    ],
)
def test_downtime_begins_at_a_node_loss_if_the_survivor_steps_on_in_vain(restarts, first_step, outage, repeated):
    def at(second: float, first: int, step: int) -> WorkerSigns:
        return WorkerSigns(progress_called_at=second, first_step=first, step=step, progress_count=step - first + 1)

    downtime = begun(Downtime)
    look(downtime, 20, at(20, 1, 69), restart=restarts[0])
    look(downtime, 25, at(25, 1, 94), restart=restarts[1])
    list(downtime.end(snapshot(29, at(29, 1, 113))))

    (action,) = look(downtime, 30, at(30, first_step, first_step))
    assert (action.facts["outage"], action.facts["repeated"]) == (outage, repeated)


def test_time_for_repeated_steps_is_estimated_without_the_warm_up():
    downtime = begun(Downtime)
    for calls, second in ((1, 1), (2, 100)):
        look(
            downtime,
            second,
            WorkerSigns(progress_called_at=second, first_step=10, step=10 * calls, progress_count=calls),
        )
    list(downtime.end(snapshot(115, WorkerSigns(progress_called_at=115, first_step=10, step=70, progress_count=7))))
    (action,) = look(downtime, 120, WorkerSigns(progress_called_at=120, first_step=60, step=60, progress_count=1))
    assert (action.facts["repeated"], action.facts["repeated_seconds"]) == (20, 6.0)


def test_downtime_report_is_deferred_if_the_first_step_is_0():
    downtime, first = begun(Downtime), WorkerSigns(progress_called_at=14, first_step=0, step=0, progress_count=1)
    list(downtime.end(snapshot(10, WorkerSigns(progress_called_at=10, first_step=0, step=57, progress_count=58))))
    assert look(downtime, 15, first) == []
    assert list(downtime.end(snapshot(16, first))) == resumed(4)


def test_a_history_shows_each_restart_once():
    said = [
        ProgressResumed(run_id="job", node_id="a", backend="redis", round=number, rank=rank, outage=0.6)
        for number, rank in [(2, 1), (2, 0), (3, 1)]
    ]
    assert list(read_events(json.dumps(event.to_dict()).encode() for event in said)) == [said[0], said[2]]
