"""What a restart has cost: how a launcher measures it, and how a history shows it."""

from __future__ import annotations

import json

import pytest

from rdzv_core.events import ProgressResumed, RankAssigned
from rdzv_core.runs.past import read_events
from rdzv_core.torchrun.watchers.downtime import Downtime
from rdzv_core.worker.board import Slot


def test_it_runs_from_the_last_progress_to_the_next_over_rounds_without_any():
    downtime = Downtime()
    assert downtime.end([Slot(at=1, calls=1)]) is None, "the first start is no restart"
    downtime.begin([Slot(at=9, calls=5), Slot(at=10, calls=6)])
    assert downtime.end([Slot(), Slot(at=11, pause=60)]) is None
    downtime.begin([Slot(), Slot(at=11, pause=60)])
    assert downtime.end([Slot(), Slot(at=14, calls=1)]) == 4
    assert downtime.end([Slot(), Slot(at=15, calls=2)]) is None


@pytest.mark.parametrize(("rounds", "seconds"), [((2, 3), 600), ((3,), None)])
def test_a_node_that_has_missed_a_round_does_not_know_the_cost(rounds: tuple[int, ...], seconds: float | None):
    downtime = Downtime()
    downtime.begin([Slot(at=1, calls=1)])
    for number in (1, *rounds):
        downtime.note(RankAssigned(run_id="job", node_id="a", backend="redis", round=number, rank=1, world=2))
    assert downtime.end([Slot(at=601, calls=1)]) == seconds


def test_a_history_shows_each_restart_once():
    said = [
        ProgressResumed(run_id="job", node_id="a", backend="redis", round=number, rank=rank, outage=0.6)
        for number, rank in [(2, 1), (2, 0), (3, 1)]
    ]
    assert list(read_events(json.dumps(event.to_dict()).encode() for event in said)) == [said[0], said[2]]
