"""What a run looks like from outside."""

from __future__ import annotations

import json
import re
import threading
from contextlib import nullcontext
from dataclasses import replace
from unittest.mock import Mock

import pytest
from rdzv_testing.memory import MemoryBackend, MemoryStore

from rdzv_core.command import main
from rdzv_core.events import (
    Event,
    HostDrained,
    JoinGivenUp,
    JoinVetoed,
    MembersLost,
    NodeFailed,
    RoundCompleted,
    RoundDecided,
    RoundStalled,
    RunClosed,
)
from rdzv_core.runs import JobStopped, look, note_namesake, open_run, read_history, read_namesakes, sentences
from rdzv_engine.machine.state.record import Record
from rdzv_engine.machine.state.register import Page, Register
from rdzv_engine.machine.state.rules import Rules
from rdzv_engine.node.base.node_lists import publish_pages
from rdzv_engine.runtime.signed import SignedBackend
from rdzv_engine.wire import encode_record, encode_register

CLOSED = RunClosed(run_id="a", node_id="b", backend="memory", by="b", outcome="success", reason="done")


@pytest.fixture(autouse=True)
def _no_node_comes_back(monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr("rdzv_engine.runs.empty_roster.REPORT_SECONDS", 0.0)


@pytest.mark.parametrize(
    "foreign",
    [
        b"\xff",
        b"[]",
        b"7",
        b"[" * 100_000,
        b'{"event": []}',
        b'{"event": "node_left"}',
        json.dumps({**CLOSED.to_dict(), "reason": 7}).encode(),
        b'{"event": "run_closed", "at": "now", "sentence": "\\u001b[2J"}',
    ],
)
def test_read_history_skips_foreign_entries(foreign: bytes):
    backend = MemoryBackend(MemoryStore(), "a")
    for entry in (foreign, json.dumps(CLOSED.to_dict()).encode(), foreign):
        backend.remember(entry, 60.0)
    assert list(read_history(backend)) == [CLOSED]


def test_member_pages_of_a_large_run_are_read_concurrently():
    """Otherwise each eight of them cost a round trip, and 1,000 on a server far away some seconds."""

    class Far(MemoryBackend):
        together = threading.Barrier(2, timeout=60.0)

        def page(self, group: str, index: int) -> bytes | None:
            self.together.wait()
            return super().page(group, index)

    backend, members = Far(MemoryStore(), "a"), [f"n{number}" for number in range(16 * 8)]
    (call,) = publish_pages(Page(round_id="r1", rank_by_id={node: rank for rank, node in enumerate(members)}), 60.0)
    backend.publish(*call.args)
    rules = Rules(min_nodes=1, max_nodes=len(members), keep_alive_interval=5, ttl=15)
    register = Register(
        life="l", revision=1, write_id="w", rules=rules, round=1, round_id="r1", member_count=len(members)
    )
    backend.set_state(encode_register(register))
    assert [node.node_id for node in look(backend).nodes] == members


ABOUT = {"run_id": "a", "node_id": "n1", "backend": "memory", "at": "15:31:07.250 UTC"}
FIRST = RoundDecided(
    **ABOUT,
    round=1,
    round_id="r1",
    world=2,
    reason="round 1",
    joined=("gpu-1", "gpu-2"),
    joined_ids=("n1", "n2"),
    keep=4200,
)
LOSS = MembersLost(**ABOUT, round=1, lost=1, hosts=("n2",))
SECOND = RoundDecided(**ABOUT, round=2, round_id="r2", world=1, reason="round 2", left=("n2",))
NEXT_JOB = replace(FIRST, round_id="r3")
TIMED_OUT = NodeFailed(**ABOUT, round=1, host="", reason="rank 0 timed out", delay="rank 1 is in f")
DRAIN = HostDrained(**ABOUT, round=1, host="n2", reason="it has ended 3 rounds")
END = RunClosed(**ABOUT, by="n1", outcome="success", reason="done\x1b")
TIMEOUT = JoinGivenUp(**ABOUT, error="RendezvousTimeoutError", reason="1 of 2 came.", waited=9)
LOST = "All nodes are lost since 15:31:07 UTC or later"


def veto(host: str) -> JoinVetoed:
    return JoinVetoed(**{**ABOUT, "node_id": "n9"}, addr=host, reason="no disk")


def remembering(*events: Event) -> MemoryBackend:
    backend = MemoryBackend(MemoryStore(), "a")
    for event in events:
        backend.remember(json.dumps(event.to_dict()).encode(), 600.0)
    return backend


@pytest.mark.parametrize(
    ("events", "state", "sentence"),
    [
        ([FIRST, END], "ended", "The job ended at 15:31:07 UTC (success): done?."),
        ([TIMEOUT], "ended", "The job ended at 15:31:07 UTC (gave up): 1 of 2 came."),
        (
            [FIRST, END, TIMEOUT],
            "ended",
            "The job ended at 15:31:07 UTC (success): done?. Nodes that came later formed no round, and gave "
            "up at 15:31:07 UTC.",
        ),
        (
            [FIRST, DRAIN, SECOND, END],
            "ended",
            "The job ended at 15:31:07 UTC (success): done?. Kept out: gpu-2.",
        ),
        ([FIRST, LOSS, SECOND], "lost", f"{LOST}: gpu-1. Last failure: lost gpu-2 (15:31:07 UTC)."),
        (
            [FIRST, LOSS, JobStopped(**ABOUT, round=1, reason="")],
            "lost",
            "All nodes are lost since 15:31:07 UTC: gpu-1, gpu-2.",
        ),
        (
            [FIRST, RoundStalled(**ABOUT, round=1, host="", reason="2 ranks are in f")],
            "lost",
            f"{LOST}: gpu-1, gpu-2. Last failure: a hang: 2 ranks are in f (15:31:07 UTC).",
        ),
        (
            [FIRST, replace(SECOND, delay="rank 1 is in f\x1b")],
            "lost",
            f"{LOST}: gpu-1. Round 1 ended during a delay: rank 1 is in f? (15:31:07 UTC).",
        ),
        (
            [FIRST, TIMED_OUT, replace(END, outcome="failed", reason=TIMED_OUT.reason)],
            "ended",
            "The job ended at 15:31:07 UTC (failed): rank 0 timed out. Round 1 ended during a delay: rank 1 is in f "
            "(15:31:07 UTC).",
        ),
        ([FIRST, replace(SECOND, delay="rank 1 is in f"), END, NEXT_JOB], "lost", f"{LOST}: gpu-1, gpu-2."),
        ([veto("gpu-3"), FIRST, LOSS, END, NEXT_JOB], "lost", f"{LOST}: gpu-1, gpu-2."),
        ([veto("gpu-2"), veto("gpu-3"), FIRST], "lost", f"{LOST}: gpu-1, gpu-2. Unfit: gpu-3."),
        ([veto("gpu-3"), veto("gpu-3")], "unfit", "No node is here. Unfit: gpu-3."),
    ],
)
def test_run_state_is_derived_from_the_history_if_nothing_else_is_left(events: list[Event], state: str, sentence: str):
    seen = look(remembering(*events))
    assert (seen.state, seen.sentence) == (state, sentence)


def test_the_age_of_the_register_tells_since_when_a_run_is_lost(monkeypatch: pytest.MonkeyPatch):
    backend, rules = remembering(FIRST), Rules(min_nodes=2, max_nodes=2, keep_alive_interval=5, ttl=15)
    backend.set_state(
        encode_register(
            Register(life="l", revision=1, write_id="w", rules=rules, round=1, round_id="r1", member_count=2)
        )
    )
    monkeypatch.setattr(MemoryBackend, "expires_in", lambda _: FIRST.keep - 600)
    monkeypatch.setattr("time.time", lambda: 3600.0)
    assert look(backend).sentence == "All nodes are lost since 1970-01-01 00:50 UTC: gpu-1, gpu-2."


def test_run_killed_before_its_first_keep_alive_is_dated_by_its_history(monkeypatch: pytest.MonkeyPatch):
    """Its register has the 15 minutes of a new one, and not the leader's ``keep``."""
    first = replace(FIRST, keep=330.0, at="1970-01-01 01:00:00.000 UTC")
    backend, rules = remembering(first), Rules(min_nodes=2, max_nodes=2, keep_alive_interval=5, ttl=15)
    backend.set_state(
        encode_register(
            Register(life="l", revision=1, write_id="w", rules=rules, round=1, round_id="r1", member_count=2)
        )
    )
    monkeypatch.setattr(MemoryBackend, "expires_in", lambda _: 900 - 700)
    monkeypatch.setattr("time.time", lambda: 3600.0 + 700)
    assert re.fullmatch(r"All nodes are lost since .*01:00:00 UTC or later: gpu-1, gpu-2\.", look(backend).sentence)


def test_history_orders_round_decided_before_round_completed():
    first = RoundCompleted(**ABOUT, round=1, round_id="r1", rank=0, world=2, waited=0.1)
    second = RoundCompleted(**ABOUT, round=2, round_id="r2", rank=0, world=1, waited=0.1)
    loss, decision = replace(LOSS, hosts=("gpu-2",)), replace(SECOND, left=("gpu-2",))
    in_order = [FIRST, first, loss, decision, second, END]
    for stored in (in_order, [first, FIRST, loss, second, END, decision]):
        assert list(read_history(remembering(*stored))) == in_order


def test_the_history_names_the_host_of_each_node_once():
    of_old_release = RoundCompleted(**ABOUT, round=1, round_id="r1", rank=0, world=2, waited=0.1)
    assert sentences([FIRST, of_old_release, veto("gpu-3")])[1:] == [
        "Round 1 begins with 2 nodes; node n1 (gpu-1) has node rank 0.",
        "The node on gpu-3 may not join: no disk.",
    ]


def test_signed_history_is_unreadable_without_the_right_run_key():
    backend = remembering()
    SignedBackend(backend, "a", "right").remember(json.dumps(END.to_dict()).encode(), 600.0)
    assert look(SignedBackend(backend, "a", "right")).state == "ended"
    for seen in map(look, (backend, SignedBackend(backend, "a", "wrong"))):
        assert (seen.state, "RDZV_RUN_KEY" in seen.sentence) == ("unreadable", True)


def test_history_lists_the_latest_other_runs_with_the_same_id():
    backend = remembering(FIRST)
    for port in (*range(10), 9):
        note_namesake(backend, f"a@{port}", 600.0)
    assert read_namesakes(backend.history()) == [f"a@{port}" for port in range(2, 10)]
    assert list(read_history(backend)) == [FIRST]


@pytest.fixture
def stopped(monkeypatch: pytest.MonkeyPatch) -> MemoryBackend:
    """The run that the commands open. Its two nodes have left at Ctrl-C."""
    backend = remembering(FIRST, JobStopped(**ABOUT, round=1, reason="", interrupted=True))
    (call,) = publish_pages(Page(round_id="r1", rank_by_id={"n1": 0, "n2": 1}), 600.0)
    backend.publish(*call.args)
    rules = Rules(min_nodes=1, max_nodes=2, keep_alive_interval=5, ttl=15)
    register = Register(life="l", revision=1, write_id="w", rules=rules, round=1, round_id="r1", member_count=2)
    backend.set_state(encode_register(register))
    for module in ("rdzv_command.read_commands", "rdzv_command.change_commands", "rdzv_engine.runs.opening"):
        monkeypatch.setattr(f"{module}.open_run", lambda *_: nullcontext(Mock(backend=backend)))
    return backend


def test_a_host_of_a_stopped_run_can_be_drained(stopped: MemoryBackend, capsys: pytest.CaptureFixture[str]):
    assert (main(["drain", "a", "gpu-2", "--yes"]), main(["show", "a"])) == (0, 0)
    assert re.findall(r"(gpu-.)  +(\w+)", capsys.readouterr().out) == [("gpu-1", "stopped"), ("gpu-2", "drained")]
    assert (look(stopped).state, look(stopped).alive) == ("stopped", 0)


def test_closing_a_run_without_nodes_names_the_other_job_and_promises_no_stop(stopped: MemoryBackend, capsys):
    note_namesake(stopped, "a@29501", 600.0)
    assert main(["close", "a", "--yes"]) == 0
    said = " ".join(capsys.readouterr().out.split())
    assert ("these runs: a@29501" in said, "exit_timeout" in said) == (True, False)


@pytest.fixture
def killed(monkeypatch: pytest.MonkeyPatch):
    """Returns a function that gives the lost run ``a`` its namesakes, and returns the backends of all these runs."""
    backends = {"a": remembering(FIRST)}

    def open_run(_endpoint, run, _backend):
        return nullcontext(Mock(backend=backends[run]))

    for module in ("read_commands", "change_commands", "namesakes"):
        monkeypatch.setattr(f"rdzv_command.{module}.open_run", open_run)

    def add_namesakes(live: int) -> dict[str, MemoryBackend]:
        for number in range(3):
            note_namesake(backends["a"], f"a@{number}", 600.0)
            backends[f"a@{number}"] = remembering(FIRST)
        record = Record(node_id="n", seq=1, addr="gpu-9", pid=1, local_id=0, min_nodes=2, max_nodes=2)
        for number in range(live):
            backends[f"a@{number}"].announce("n", 1, encode_record(record), 600.0)
        return backends

    return add_namesakes


@pytest.mark.parametrize(("live", "shown"), [(0, ("a", "lost")), (1, ("a@0", "waiting")), (2, ("a", "lost"))])
def test_show_redirects_from_a_lost_run_to_the_only_live_job_with_its_id(killed, live, shown, capsys):
    killed(live)
    assert main(["show", "a", "--json"]) == 0
    answer = json.loads(capsys.readouterr().out)
    assert (answer["run"], answer["state"]) == shown


@pytest.mark.parametrize("live", [1, 2])
@pytest.mark.parametrize("command", ["close a", "restart a", "drain a gpu-9", "drain a gpu-9 --undo"])
def test_modifying_command_refuses_a_lost_run_if_a_live_job_has_its_id(killed, live, command, capsys):
    killed(live)
    assert main([*command.split(), "--yes"]) == 1
    assert "is lost, but a job with this id runs as 'a@0'" in capsys.readouterr().err


def test_lost_run_can_be_closed_and_freeing_it_spares_a_live_job_with_its_id(killed):
    killed(0)
    assert main(["close", "a", "--yes"]) == 0
    backends = killed(1)
    assert main(["free", "a", "--yes"]) == 0
    assert (look(backends["a"]).state, look(backends["a@0"]).state) == ("unknown", "waiting")


@pytest.mark.parametrize("command", ["show a", "history a", "list"])
def test_a_command_reads_a_history_once(stopped: MemoryBackend, command: str):
    stopped.history = Mock(wraps=stopped.history)
    assert (main(command.split()), stopped.history.call_count) == (0, 1)


@pytest.mark.parametrize("run_key", ["", "k" * 32])
def test_a_list_makes_one_handler_for_all_runs(run_key: str, tmp_path, monkeypatch, capsys):
    monkeypatch.setenv("RDZV_RUN_KEY", run_key)
    for run in "abc":
        with open_run(str(tmp_path), run) as handler:
            handler.backend.remember(json.dumps(CLOSED.to_dict()).encode(), 600.0)
            handler.backend.after_leaving()
    counted = Mock(wraps=open_run)
    monkeypatch.setattr("rdzv_engine.runs.opening.open_run", counted)

    assert main(["list", "--all", "--json", f"--endpoint={tmp_path}"]) == 0

    listed = json.loads(capsys.readouterr().out)
    assert [(run["run"], run["outcome"]) for run in listed] == [(run, "success") for run in "abc"]
    assert counted.call_count == 1
