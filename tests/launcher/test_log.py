"""The log of a launcher, from the events of its node."""

from __future__ import annotations

import logging
from typing import Any

import pytest

from rdzv_core import events
from rdzv_launcher.log import NodeLog

CRASH = "the workers on gpu-2 failed: rank 9 exited with status 1"
HANG = "rank 9 on gpu-2 is in load (train.py:7)"


def at(second: float, kind: type[events.Event], **facts: Any) -> tuple[float, events.Event]:
    return second, kind(run_id="job", node_id="4f2a", backend="redis", **facts)


def begins(second: float, number: int, **changes: tuple[str, ...]) -> list:
    about = {"round": number, "round_id": "", "world": 2}
    return [
        at(second, events.NodeJoining, addr="gpu-1", last_round=number - 1),
        at(second, events.RoundDecided, **about, reason="", **changes),
        at(second, events.RoundCompleted, **about, rank=0, waited=0.1, addr="gpu-1"),
    ]


def restarts(second: float, cause: str, reason: str, **more: Any) -> tuple:
    return at(second, events.RoundDisturbed, round=1, cause=cause, reason=reason, **more)


def ends(second: float, number: int, outcome: str = "success", reason: str = "all have finished") -> list:
    closed = at(second, events.RunClosed, by="4f2a", outcome=outcome, reason=reason, round=number)
    return [closed, at(second, events.NodeLeft, reason="the job has ended")]


FIRST = begins(0, 1, joined=("gpu-1", "gpu-2"))
START = ["INFO This node (gpu-1) joins run 'job' as 4f2a.", "INFO Round 1 begins with 2 nodes; gpu-1 has node rank 0."]
SECOND = "INFO Round 2 begins with 2 nodes; gpu-1 has node rank 0."

SCENES = {
    "a healthy job": ([*FIRST, *ends(7800, 1)], "success", [*START, "INFO Succeeded after 1 round in 2 h 10 min."]),
    "after the rounds of a killed job": (
        [at(0, events.MembersLost, round=7, lost=1, hosts=("gpu-2",)), *FIRST, *ends(7800, 1)],
        "success",
        [*START, "INFO Succeeded after 1 round in 2 h 10 min."],
    ),
    "a loss": (
        [
            *FIRST,
            at(60, events.MembersLost, round=1, lost=1, hosts=("gpu-2",)),
            restarts(60, "loss", "lost: gpu-2 (rank 1)"),
            *begins(62, 2, joined=("gpu-3",), left=("gpu-2",)),
            at(
                90, events.ProgressResumed, round=2, rank=0, outage=35.0, last_round=1, repeated=12, repeated_seconds=14
            ),
            *ends(600, 2),
        ],
        "success",
        [
            *START,
            "WARNING Restarting the workers of round 1 (lost: gpu-2 (rank 1)).",
            "INFO Round 2 has different members (new: gpu-3; gone: gpu-2).",
            SECOND,
            "INFO Round 2 progresses: the restart cost 35.0 s, and 12 steps to repeat.",
            "INFO Succeeded after 2 rounds in 10 min; 35 s were lost to 1 restart, "
            "plus 12 repeated steps (about 14 s).",
        ],
    ),
    "a hang without steps": (
        [
            *FIRST,
            restarts(660, "stall", f"no worker progresses: {HANG}", standstill=600.0),
            at(720, events.RoundStalled, round=1, host="gpu-2", reason=HANG),
            *begins(720, 2),
            *ends(1200, 2),
        ],
        "success",
        [
            *START,
            f"WARNING Round 1 has stalled (a hang): {HANG}. Stopping the workers.",
            SECOND,
            "INFO Succeeded after 2 rounds in 20 min; at least 11 min were lost to 1 restart.",
        ],
    ),
    "the cause of a failure stands once before the last line, which the error brings": (
        [
            *FIRST,
            restarts(9, "failure", CRASH, outlook="failing"),
            at(9, events.NodeFailed, round=1, host="gpu-2", reason=CRASH),
            *ends(9, 1, "failed", f"{CRASH}; no restart was left"),
        ],
        "failed",
        [*START, f"WARNING Round 1 cannot continue, and a node has no restart left ({CRASH})."],
    ),
    "a better cause is news": (
        [
            *FIRST,
            restarts(9, "failure", "the workers on gpu-1 lost a peer"),
            at(9, events.NodeFailed, round=1, host="gpu-2", reason=CRASH),
        ],
        None,
        [
            *START,
            "WARNING Restarting the workers of round 1 (the workers on gpu-1 lost a peer).",
            f"WARNING In round 1, {CRASH}.",
        ],
    ),
    "a close by hand is said at once": (
        [*FIRST, *ends(30, 1, "closed", "ann did it")],
        "closed",
        [*START, "INFO The job has ended (by hand): ann did it.", "INFO Closed by hand after 1 round in 30 s."],
    ),
    "a node that leaves does not say that the job is over": (
        [*FIRST, at(30, events.NodeLeft, reason="it got SIGTERM")],
        None,
        [*START, "INFO This node leaves the run: it got SIGTERM. The job has had 1 round in 30 s."],
    ),
    "a signal ends the first wait": (
        [
            FIRST[0],
            at(5, events.JoinGivenUp, error="RendezvousError", reason="The wait was interrupted.", waited=5.0),
            at(5, events.NodeLeft, reason="it got SIGTERM"),
        ],
        None,
        [START[0], "INFO This node leaves the run: it got SIGTERM."],
    ),
    "the error of a join says why the node leaves": (
        [
            FIRST[0],
            at(5, events.JoinGivenUp, error="RendezvousTimeoutError", reason="Too few nodes.", waited=5.0),
            at(5, events.NodeLeft, reason="its join has failed"),
        ],
        None,
        [START[0]],
    ),
    "a replacement knows only its own time": (
        [*begins(0, 2), *ends(30, 2)],
        "success",
        [SECOND, "INFO Succeeded after 2 rounds. This node took part from round 2 on, for 30 s."],
    ),
    "a spare knows no time": (ends(30, 3), "success", ["INFO Succeeded after 3 rounds, none of them with this node."]),
}


@pytest.mark.parametrize(("happened", "outcome", "lines"), SCENES.values(), ids=SCENES)
def test_node_log_writes_the_expected_lines_for_its_events(
    happened: list, outcome: str | None, lines: list[str], caplog, monkeypatch
):
    monkeypatch.setattr(logging.getLogger("rdzv_core"), "propagate", True)
    caplog.set_level(logging.DEBUG, "rdzv_core")
    log = NodeLog(lambda: outcome, iter([second for second, _ in happened] + [happened[-1][0]]).__next__)
    for _, event in happened:
        log(event)
    assert [f"{r.levelname} {r.message}" for r in caplog.records if r.levelno > logging.DEBUG] == lines
    assert [record.rdzv_event for record in caplog.records] == [event.to_dict() for _, event in happened]


def test_summary_is_logged_once_if_the_store_is_unreachable(caplog, monkeypatch):
    monkeypatch.setattr(logging.getLogger("rdzv_core"), "propagate", True)
    caplog.set_level(logging.INFO, "rdzv_core")
    log = NodeLog(lambda: "success", iter([0, 0, 0, 30, 31]).__next__)
    for _, event in FIRST:
        log(event)
    log.log_unconfirmed_leave("the job has ended")
    log(ends(31, 1)[1][1])
    assert caplog.messages[len(START) :] == ["Succeeded after 1 round in 30 s."]


def test_a_job_that_ends_because_of_ctrl_c_has_not_failed(caplog):
    log = NodeLog(lambda: "failed")
    log.is_interrupted = True
    with caplog.at_level(logging.INFO, "rdzv_core"):
        for _, event in [*FIRST, *ends(60, 1, "failed", "lost: gpu-1")]:
            log(event)
    assert "failed" not in caplog.text
    assert caplog.messages[-1].startswith("This node leaves the run")
