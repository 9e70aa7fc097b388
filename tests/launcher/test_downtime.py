"""What a restart has cost: how a launcher measures it, and how a history shows it."""

from __future__ import annotations

import json

import pytest

from rdzv_core.events import ProgressResumed, RankAssigned
from rdzv_core.runs.past import read_events
from rdzv_core.torchrun.rules.signs import Signs
from rdzv_core.torchrun.watchers.downtime import Downtime
from rdzv_core.torchrun.watchers.interface import Emit
from tests.launcher.scenes import begun, look, scene


def resumed(outage: float) -> list[Emit]:
    return [Emit(ProgressResumed, {"rank": 0, "outage": outage})]


def test_it_runs_from_the_last_progress_to_the_next_over_rounds_without_any():
    downtime, only_paused = begun(Downtime), Signs(stepped=11, paused_until=71)
    assert look(downtime, 1, Signs(stepped=1, calls=1)) == [], "the first start is no restart"
    downtime.end(scene(10, Signs(stepped=9, calls=5), Signs(stepped=10, calls=6)))
    assert look(downtime, 11, Signs(), only_paused) == []
    downtime.end(scene(12, Signs(), only_paused))
    assert look(downtime, 20, Signs(), Signs(stepped=14, calls=1), Signs(stepped=15, calls=1)) == resumed(4)
    assert look(downtime, 21, Signs(), Signs(stepped=15, calls=2)) == []


@pytest.mark.parametrize(("rounds", "actions"), [((2, 3), resumed(600)), ((3,), [])])
def test_a_node_that_has_missed_a_round_does_not_know_the_cost(rounds: tuple[int, ...], actions: list[Emit]):
    downtime = begun(Downtime)
    downtime.end(scene(1, Signs(stepped=1, calls=1)))
    for number in (1, *rounds):
        downtime.hear(RankAssigned(run_id="job", node_id="a", backend="redis", round=number, rank=1, world=2))
    assert look(downtime, 601, Signs(stepped=601, calls=1)) == actions


def test_a_history_shows_each_restart_once():
    said = [
        ProgressResumed(run_id="job", node_id="a", backend="redis", round=number, rank=rank, outage=0.6)
        for number, rank in [(2, 1), (2, 0), (3, 1)]
    ]
    assert list(read_events(json.dumps(event.to_dict()).encode() for event in said)) == [said[0], said[2]]
