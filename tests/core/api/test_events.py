"""Events: one sentence each, plain values for machines, sinks that cannot hurt each other."""

from __future__ import annotations

import dataclasses
import inspect
import json
import logging
from typing import Any

import pytest

from rdzv_core import events
from rdzv_core.events import Event, fan_out, log_events

ABOUT = {"run_id": "job-7", "node_id": "n1", "backend": "redis", "at": "2026-01-02 03:04:05.678 UTC"}
VALUES: dict[str, Any] = {
    "difference": "another run key",
    "addr": "192.0.2.1",
    "last_round": 2,
    "admitted_in": 15.0,
    "leads": True,
    "round": 4,
    "round_id": "r4",
    "world": 3,
    "rank": 1,
    "rank_hint": 1,
    "segment": 2,
    "domains": ("rack1", "rack2"),
    "domain_sizes": (4, 2),
    "waited": 0.5,
    "dropped": "round 3 with 4 members",
    "reason": "The last call has ended.",
    "lost": 2,
    "silent": 15.0,
    "node_ids": ("n2", "n3"),
    "hosts": ("gpu-b", "gpu-c"),
    "waiting": 1,
    "min_nodes": 3,
    "here": 2,
    "present": ("192.0.2.1", "192.0.2.2"),
    "others": (),
    "host": "192.0.2.7",
    "launchers": 8,
    "max_nodes": 2,
    "dead": "n3",
    "ignored": "n3",
    "joined": ("gpu-c",),
    "left": (),
    "joined_ids": ("n3",),
    "joined_names": ("gpu-c.example",),
    "keep": 330.0,
    "by": "n9",
    "life": "6b1d",
    "outcome": "success",
    "error": "connection refused.",
    "outage": 12.34,
    "at_work": True,
    "patience": 299.6,
    "revision": 17,
    "last_call": None,
    "after_loss": False,
    "is_peer_stopping": False,
    "outlook": "ready",
    "kind": "other",
    "step": 1,
    "reached": 420,
    "left_out": 160,
    "by_hand": False,
    "is_partial": False,
    "idle": 2.5,
    "short": 1.5,
    "seconds": 61.0,
    "repeated_seconds": 14.0,
    "repeated": 14,
    "cause": "loss",
    "standstill": 0.0,
    "swapped_out": "gpu-b",
    "named_host": "gpu-b",
    "delay": "rank 1 has kept 1 rank waiting",
}


EVENTS = [thing for thing in vars(events).values() if inspect.isclass(thing) and issubclass(thing, Event)]
EVENTS.remove(Event)


def sample(kind: type[Event], **values: Any) -> Event:
    names = {field.name for field in dataclasses.fields(kind)} - ABOUT.keys()
    return kind(**ABOUT, **{name: values.get(name, VALUES[name]) for name in names})


@pytest.mark.parametrize("kind", EVENTS, ids=lambda kind: kind.__name__)
class TestEveryEvent:
    def test_event_sentence_includes_the_field_values(self, kind: type[Event]):
        event = sample(kind)

        assert event.sentence.endswith(".")
        assert "\n" not in event.sentence
        assert event.run_id in event.sentence
        assert event.node_id in event.sentence

        # The sentence need not show these fields literally.
        elsewhere = {
            "round_id",
            "life",
            "node_ids",
            "last_round",
            "leads",
            "outage",
            "waited",
            "at_work",
            "admitted_in",
            "patience",
            "present",
            "others",
            "hosts",
            "left",
            "after_loss",
            "is_peer_stopping",
            "last_call",
            "outlook",
            "kind",
            "idle",
            "short",
            "seconds",
            "repeated_seconds",
            "cause",
            "standstill",
            "by",
            "dead",
        }
        if kind in (events.RunClosed, events.HostKeptOut):
            elsewhere.add("round")
        if kind in (events.RoundStalled, events.NodeFailed, events.RanksWaiting):
            elsewhere |= {"host", "named_host"}  # its reason names them
        if kind is events.TrainingChanged:
            elsewhere.add("left_out")  # its reason names it
        if kind in (events.ProgressResumed, events.StartedOver, events.TrainingChanged):
            elsewhere.add("rank")  # it says which nodes write the history
        if kind is events.MembersLost:
            elsewhere.add("silent")  # it serves the summary and the timeline
        if kind is events.NoticeGiven:
            elsewhere.add("by_hand")  # its reason says so
        if kind is events.StoreLost:
            elsewhere.add("is_partial")  # it chooses the words
        if kind is events.SegmentsPacked:
            elsewhere |= {"domains", "domain_sizes"}  # its sentence pairs them
        if kind is events.JobDiffers:
            elsewhere |= {"rank", "round"}  # its reason names the round
        if kind is events.RoundDecided:
            elsewhere |= {"round", "world", "keep", "addr"}  # its reason names the first two
            elsewhere |= {"joined", "joined_ids", "joined_names"}

        for field in dataclasses.fields(kind):
            if field.name not in ABOUT and field.name not in elsewhere:
                assert str(getattr(event, field.name)) in event.sentence

    def test_event_to_dict_keeps_all_fields_through_json(self, kind: type[Event]):
        values = json.loads(json.dumps(sample(kind).to_dict()))
        assert values["event"] == sample(kind).name
        assert values["sentence"] == sample(kind).sentence
        assert values["level"] in ("DEBUG", "INFO", "WARNING", "ERROR")
        for field in dataclasses.fields(kind):
            expected = getattr(sample(kind), field.name)
            assert values[field.name] == (list(expected) if isinstance(expected, tuple) else expected)

    def test_events_are_immutable(self, kind: type[Event]):
        event = sample(kind)
        with pytest.raises(dataclasses.FrozenInstanceError):
            event.run_id = "other"
        assert not hasattr(event, "__dict__")
        assert event == sample(kind)

    def test_every_event_class_is_exported(self, kind: type[Event]):
        assert kind.__name__ in events.__all__
        assert kind in events.EVENTS


@pytest.mark.parametrize(
    ("kind", "values", "sentence"),
    [
        (events.NodeJoining, {"last_round": 0}, "This node (192.0.2.1) joins run 'job-7' as n1."),
        (events.NodeJoining, {}, "This node (192.0.2.1) joins run 'job-7' again after round 2."),
        (events.LeaderChanged, {"leads": False}, "This node no longer leads the run."),
        (
            events.RoundAwaited,
            {"present": ("gpu-a", "gpu-b"), "patience": 840.0},
            "Run 'job-7' waits for 1 more node: 2 of at least 3 are here (gpu-a, gpu-b). Giving up in 14 min.",
        ),
        (
            events.RoundAwaited,
            {"present": (), "patience": 840.0, "after_loss": True},
            "Run 'job-7' waits for 1 more node: 2 of at least 3 are here. A lost node needs a replacement: start the "
            "same torchrun command on any machine, or end the job with `rdzv close job-7`. Giving up in 14 min.",
        ),
        (
            events.RoundAwaited,
            {"min_nodes": 1, "here": 1, "present": ("gpu-a",), "patience": 90.0},
            "Run 'job-7' has 1 node (gpu-a), but its next round cannot start yet. For the reason, run "
            "`rdzv show job-7`.",
        ),
        (
            events.RoundAwaited,
            {"min_nodes": 2, "present": ("gpu-a", "gpu-b"), "last_call": 28.9},
            "Run 'job-7' has 2 nodes (gpu-a, gpu-b), enough to start. Last call: it waits up to 29 s for more nodes.",
        ),
        (
            events.RoundAwaited,
            {"present": (), "last_call": 30.0, "patience": 90.0},
            "Run 'job-7' waits for 1 more node: 2 of at least 3 are here. Then it waits up to 30 s for further nodes "
            "(last call). Giving up in 90 s.",
        ),
        (
            events.RoundAwaited,
            {"here": 3, "present": (), "last_call": 30.0},
            "Run 'job-7' has 3 nodes, enough to start. Last call: it waits up to 30 s for more nodes.",
        ),
        (
            events.RoundAwaited,
            {"here": 3, "present": ()},
            "Run 'job-7' has 3 nodes. If its next round does not start soon, `rdzv show job-7` shows why.",
        ),
        (
            events.RoundAwaited,
            {"present": (), "patience": 90.0},
            "Run 'job-7' waits for 1 more node: 2 of at least 3 are here. Giving up in 90 s.",
        ),
        (
            events.RoundAwaited,
            {"here": 0, "present": (), "patience": 90.0},
            "Waiting for a round of run 'job-7'; the leader's log names the nodes that are here. Giving up in 90 s.",
        ),
        (
            events.RoundAwaited,
            {"here": 1, "present": ("gpu-a",), "others": ("gpu-b",), "patience": 90.0},
            "Run 'job-7' waits for 2 more nodes: 1 of at least 3 are here (gpu-a). Started with a different --nnodes, "
            "and not counted: gpu-b. Giving up in 90 s.",
        ),
        (
            events.RoundDecided,
            {"reason": "round 4 with 3 members", "left": ("gpu-a", "gpu-b"), "delay": "", "swapped_out": ""},
            "The leader (192.0.2.1) forms round 4 with 3 members; new: gpu-c; gone: gpu-a, gpu-b.",
        ),
        (events.NodeSpare, {}, "Round 4 restarts in 15 s to admit this node."),
        (
            events.NodeSpare,
            {"admitted_in": None},
            "This node is a spare: round 4 does not need it.",
        ),
        (events.MembersLost, {}, "Round 4 lost 2 nodes (gpu-b, gpu-c)."),
        (
            events.MembersLost,
            {"lost": 1, "hosts": ()},
            "Round 4 lost 1 node.",
        ),
        (events.NodesWaiting, {}, "Round 4 ends to admit 1 node."),
        (
            events.RoundDisturbed,
            {"reason": "at the barrier: 192.0.2.9"},
            "Restarting the workers of round 4 (at the barrier: 192.0.2.9).",
        ),
        (
            events.RunClosed,
            {"reason": "its workers have succeeded"},
            "The job has ended (success): its workers have succeeded.",
        ),
        (
            events.RunClosed,
            {"outcome": "closed", "reason": "rdzv close"},
            "The job has ended (by hand): rdzv close.",
        ),
        (events.NodeLeft, {}, "This node leaves the run: The last call has ended."),
        (events.NodeLeft, {"reason": ""}, "This node leaves the run."),
        (
            events.HintShared,
            {},
            "2 nodes (n2, n3) have rank_hint=1, so round 4 orders them by address. Give each node its own rank_hint.",
        ),
        (
            events.StoreLost,
            {},
            "This node cannot reach the redis backend; its workers keep running; retrying for 300 s: "
            "connection refused.",
        ),
        (
            events.StoreLost,
            {"error": "Is there a server?", "at_work": False},
            "This node cannot reach the redis backend; retrying for 300 s: Is there a server?",
        ),
        (
            events.StoreLost,
            {"error": "a password is wanted", "at_work": False, "patience": 0.0},
            "This node cannot reach the redis backend: a password is wanted.",
        ),
        (events.StoreBack, {}, "This node reaches the redis backend again after 12.3 s."),
    ],
)
def test_event_log_lines_have_the_expected_text(kind: type[Event], values: dict[str, Any], sentence: str):
    assert sample(kind, **values).log_line == sentence


def test_event_sentence_truncates_a_long_host_list():
    many = sample(events.MembersLost, lost=100, hosts=tuple(f"n{i}" for i in range(100)))
    assert "n7 and 92 more)" in many.sentence
    assert len(many.to_dict()["hosts"]) == 100


def test_a_failing_sink_disturbs_nobody_and_is_logged_once(caplog: pytest.LogCaptureFixture):
    got: list[Event] = []

    def broken(event: Event) -> None:
        raise RuntimeError("no disk")

    sink = fan_out(got.append, broken, got.append)
    event = sample(events.NodeSpare)
    sink(event)
    sink(event)
    assert got == [event] * 4
    logged = [record for record in caplog.records if "failed on node_spare" in record.getMessage()]
    assert len(logged) == 1
    assert "no disk" in caplog.text


def test_two_failing_sinks_are_both_logged(caplog: pytest.LogCaptureFixture):
    def one(event: Event) -> None:
        raise RuntimeError("one")

    def two(event: Event) -> None:
        raise RuntimeError("two")

    fan_out(one, two)(sample(events.NodeSpare))
    assert len([record for record in caplog.records if record.name == "rdzv_core.events"]) == 2


def test_fan_out_propagates_keyboard_interrupt():
    def leave(event: Event) -> None:
        raise KeyboardInterrupt

    with pytest.raises(KeyboardInterrupt):
        fan_out(leave)(sample(events.NodeSpare))


def test_the_log_gets_sentence_level_and_values(caplog: pytest.LogCaptureFixture):
    logger = logging.getLogger("test.rdzv.events")
    with caplog.at_level(logging.INFO, logger=logger.name):
        log_events(logger)(sample(events.MembersLost))
        log_events(logger)(sample(events.LeaderChanged))  # DEBUG
    (record,) = [record for record in caplog.records if record.name == logger.name]
    assert record.levelno == logging.WARNING
    assert record.getMessage() == sample(events.MembersLost).log_line
    assert record.rdzv_event["lost"] == 2


def test_a_suggested_command_quotes_the_run_id():
    facts = {"min_nodes": 2, "here": 1, "present": (), "others": (), "patience": 9.0, "after_loss": True}
    event = events.RoundAwaited(run_id="sweep (lr=3e-4)", node_id="n1", backend="redis", **facts)
    assert "`rdzv close 'sweep (lr=3e-4)'`" in event.sentence
