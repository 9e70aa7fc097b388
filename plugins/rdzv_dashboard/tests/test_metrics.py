"""Where the metrics differ from the summary, or are left out."""

from __future__ import annotations

import json

import pytest
from rdzv_dashboard.metrics import metrics
from rdzv_dashboard.store import Run, RunList

from rdzv_core.events import RoundDecided
from rdzv_core.runs import JobStopped, NodeOverview, Overview, read_account

ABOUT = {"run_id": "job", "node_id": "n0", "backend": "redis", "at": "1970-01-01 00:01:00.000 UTC", "reason": ""}
EVENTS = [
    RoundDecided(**ABOUT, round=1, round_id="r1", world=2),
    RoundDecided(**ABOUT, round=2, round_id="r2", world=2, idle=7.0, short=7.0),
    JobStopped(**ABOUT, round=2, waited=30.0),
]
"""The job has waited 7 s for a node before round 2, and 30 s for round 3."""


@pytest.mark.parametrize(
    ("state", "nodes", "usable", "seconds"),
    [
        pytest.param("restarting", "waiting waiting", 2, 7.0, id="backoff"),
        pytest.param("running", "running running", 2, 7.0, id="the history lacks the new round"),
        pytest.param("restarting", "waiting lost", 1, 37.0, id="a node is missing"),
        pytest.param("restarting", "waiting lost waiting", 2, 37.0, id="its replacement has come"),
        pytest.param("restarting", "waiting waiting", 0, 37.0, id="the nodes fail their checks"),
        pytest.param("closed", "leaving leaving", 2, 37.0, id="no round follows"),
    ],
)
def test_a_backoff_is_no_wait_for_nodes(state: str, nodes: str, usable: int, seconds: float):
    rows = tuple(NodeOverview(state=word, rank=None, host="a", node_id="n", pid=1) for word in nodes.split())
    overview = Overview(state=state, sentence="", nodes=rows, usable_nodes=usable, min_nodes=2)
    account = read_account([json.dumps(event.to_dict()).encode() for event in EVENTS], now=60.0)
    assert account.causes["waiting"].seconds == 37.0

    text = metrics(RunList({"job": Run(overview, (), account)}, is_complete=True, can_list=True))
    assert f'rdzv_lost_seconds{{run="job",cause="waiting"}} {seconds}' in text.splitlines()


@pytest.mark.parametrize(
    ("step", "at", "lines"),
    [
        (30, ABOUT["at"], ['rdzv_saved_step{run="job"} 30', 'rdzv_saved_timestamp_seconds{run="job"} 60.0']),
        pytest.param(30, "", ['rdzv_saved_step{run="job"} 30'], id="an earlier job has saved it"),
        pytest.param(0, "", ['rdzv_saved_step{run="job"} 0'], id="nothing is saved yet"),
        pytest.param(None, "", [], id="the script has its own saves"),
    ],
)
def test_the_last_checkpoint_has_metrics_as_far_as_it_is_known(step: int | None, at: str, lines: list[str]):
    overview = Overview(state="running", sentence="", nodes=(), saved_step=step, saved_at=at)
    text = metrics(RunList({"job": Run(overview, (), None)}, is_complete=True, can_list=True))
    assert [line for line in text.splitlines() if line.startswith("rdzv_saved")] == lines


@pytest.mark.parametrize(
    ("state", "names"),
    [
        pytest.param("running", [], id="the history is missing"),
        pytest.param("waiting", ["rdzv_rounds_total", "rdzv_lost_nodes"], id="no round has formed yet"),
    ],
)
def test_a_figure_from_the_history_is_zero_only_if_that_is_known(state: str, names: list[str]):
    node = NodeOverview(state=state, rank=None, host="a", node_id="n", pid=1)
    run = Run(Overview(state=state, sentence="", nodes=(node,)))
    lines = metrics(RunList({"job": run}, is_complete=True, can_list=True)).splitlines()
    found = [line for line in lines if line.startswith(("rdzv_round", "rdzv_lost_nodes"))]
    assert found == [f'{name}{{run="job"}} 0' for name in names]
