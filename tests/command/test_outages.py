"""What ``rdzv`` says of a job without records, which may be dead, or may have outlived an outage of the store."""

from __future__ import annotations

import json
import signal
import socket
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import nullcontext
from pathlib import Path
from unittest.mock import Mock, patch

import pytest
from rdzv_etcd import EtcdServer
from rdzv_redis import RedisServer
from rdzv_testing.memory import MemoryBackend, MemoryStore
from rdzv_testing.suite import eventually

from rdzv_core.command import main
from rdzv_core.errors import RendezvousConnectionError
from rdzv_core.events import Event, RoundDecided
from rdzv_core.runs import JobStopped, StoreContact, look, needs_attention, open_run
from rdzv_engine.history.entries import encode_event
from rdzv_engine.machine.state.record import Claim, Record
from rdzv_engine.machine.state.register import Page, Register
from rdzv_engine.machine.state.rules import Rules
from rdzv_engine.node.base.node_lists import publish_pages
from rdzv_engine.runs import empty_roster
from rdzv_engine.runtime.clock import time_of_day
from rdzv_engine.runtime.signed import SignedBackend
from rdzv_engine.wire import encode_record, encode_register

CLAIM = Claim(round=1, round_id="r")


class Clock:
    """The time of a reader. It passes only while the reader waits."""

    def __init__(self) -> None:
        self.now = 0.0
        self.action_by_time: dict[float, Callable[[], object]] = {}

    def sleep(self, seconds: float) -> None:
        self.now += seconds
        if action := self.action_by_time.pop(self.now, None):
            action()


@pytest.fixture
def clock(monkeypatch: pytest.MonkeyPatch) -> Clock:
    clock = Clock()
    monkeypatch.setattr(empty_roster, "monotonic", lambda: clock.now)
    monkeypatch.setattr(empty_roster, "sleep", clock.sleep)
    return clock


def about(age: float) -> dict:
    return {"run_id": "job", "node_id": "n0", "backend": "memory", "at": time_of_day(time.monotonic() - age)}


def decided(age: float) -> RoundDecided:
    members = {"joined": ("gpu-0", "gpu-1"), "joined_ids": ("n0", "n1")}
    return RoundDecided(**about(age), round=1, round_id="r", world=2, reason="", keep=330.0, **members)


def stop(age: float, leave_kind: str = "") -> JobStopped:
    return JobStopped(**about(age), round=1, reason="", leave_kind=leave_kind)


def without_records(*events: Event, has_register: bool = True, uptime: float | None = None, **fields) -> MemoryBackend:
    """A run with the members n0 and n1, and a TTL of 15 s."""
    backend = MemoryBackend(MemoryStore(), "job")
    backend.uptime = lambda: uptime
    for event in events or [decided(9000)]:
        backend.remember(encode_event(event), 600.0)

    if has_register:
        (call,) = publish_pages(Page(round_id="r", rank_by_id={"n0": 0, "n1": 1}), 600.0)
        backend.publish(*call.args)
        rules = Rules(min_nodes=2, max_nodes=2, keep_alive_interval=5, ttl=15)
        register = Register(
            life="l", revision=1, write_id="w", rules=rules, round=1, round_id="r", member_count=2, **fields
        )
        backend.set_state(encode_register(register))
    return backend


def report_back(backend: MemoryBackend, claim: Claim | None = None) -> None:
    record = Record(node_id="n0", seq=1, addr="gpu-0", pid=1, local_id=0, min_nodes=2, max_nodes=2, claim=claim)
    backend.announce("n0", 1, encode_record(record), 600.0, lead=False)


def withdrawn(*node_ids: str) -> MemoryBackend:
    backend = without_records()
    for node_id in node_ids:
        backend.withdraw(node_id, 2, 600.0)
    return backend


WAITS = {
    "the uptime is unknown": (without_records, 5),
    "the server has run for long": (lambda: without_records(uptime=9000), 5),
    "the server has just started": (lambda: without_records(uptime=2), 13),
    "an old snapshot lacks the register": (lambda: without_records(decided(9000), stop(400), has_register=False), 5),
    "killed long ago": (lambda: without_records(decided(9000), stop(700), has_register=False, uptime=15), 0),
    "killed long ago, and the uptime is unknown": (lambda: without_records(stop(700), has_register=False), 0),
    "a snapshot of any age": (lambda: without_records(decided(9000), stop(7000), has_register=False, uptime=2), 13),
    "preempted": (lambda: without_records(decided(9000), stop(9, "preempted"), uptime=15), 0),
    "preempted since the server's start": (lambda: without_records(decided(9), stop(0, "preempted"), uptime=9), 0),
    "a snapshot from before a requeue": (lambda: without_records(decided(9000), stop(9, "preempted"), uptime=2), 13),
    "one was preempted": (lambda: without_records(decided(9000), stop(90, "preempted"), stop(30)), 5),
    "an earlier round was preempted": (lambda: without_records(decided(900), stop(90, "preempted"), decided(30)), 5),
    "all have withdrawn": (lambda: withdrawn("n0", "n1"), 0),
    "one has withdrawn": (lambda: withdrawn("n1"), 5),
    "the register counts all as lost": (lambda: without_records(announced_lost_count=2), 0),
    "the register counts one as lost": (lambda: without_records(announced_lost_count=1), 5),
}


@pytest.mark.parametrize("name", WAITS)
def test_a_run_is_lost_only_when_its_nodes_have_had_time_to_report_back(name: str, clock: Clock):
    make_run, seconds = WAITS[name]
    assert (look(make_run()).state, clock.now) == ("lost", seconds)


@pytest.mark.parametrize(("uptime", "back_at"), [(None, 1), (None, 5), (0, 15)])
def test_a_job_runs_as_soon_as_its_first_node_is_back(uptime: float | None, back_at: float, clock: Clock):
    backend = without_records(uptime=uptime)
    clock.action_by_time[back_at] = lambda: report_back(backend)

    run = look(backend)

    assert (run.state, clock.now) == ("running", back_at)
    assert run.sentence == "Round 1 runs on 2 nodes. Not reported back yet: gpu-1."
    assert [node.state for node in run.nodes] == ["running", "silent"]
    assert needs_attention(run, time.time()) is None


def test_a_job_runs_if_a_node_is_back_before_the_register_that_an_old_snapshot_lacks(clock: Clock):
    backend = without_records(decided(9000), stop(7000), has_register=False, uptime=0)
    clock.action_by_time[4] = lambda: report_back(backend, CLAIM)

    run = look(backend)

    assert (run.state, clock.now) == ("running", 4)
    assert run.sentence == "The backend has lost the state of this run, and its nodes are restoring it."
    assert needs_attention(run, time.time()) is None


@pytest.mark.parametrize(("uptime", "is_new"), [(0, True), (14, True), (15, False), (None, False)])
def test_an_empty_server_that_has_just_started_may_have_lost_the_run(uptime: float | None, is_new: bool, clock: Clock):
    backend = MemoryBackend(MemoryStore(), "job")
    backend.uptime = lambda: uptime

    run = look(backend)

    assert (run.state, clock.now) == ("unknown", 0)
    assert run.sentence.startswith("The backend has just started" if is_new else "No node has joined")


@pytest.mark.parametrize(
    ("history", "claim", "uptime", "has_lost_entries"),
    [
        pytest.param("", CLAIM, 2, True, id="the server is back without data"),
        pytest.param("stop", None, None, True, id="only a later entry is there"),
        pytest.param("start stop", CLAIM, 2, False, id="the server is back with its data"),
        pytest.param("", None, 2, False, id="the first round has only just formed"),
        pytest.param("", CLAIM, 9000, False, id="an old server may keep no history"),
        pytest.param("", CLAIM, None, False, id="another backend may keep no history"),
    ],
)
def test_a_run_says_that_its_history_is_lost_only_with_evidence(history, claim, uptime, has_lost_entries):
    events = {"start": decided(90), "stop": stop(1)}
    backend = without_records(uptime=uptime)
    backend.history = lambda: tuple(encode_event(events[word]) for word in history.split())
    report_back(backend, claim)

    run = look(backend)

    assert run.state == "running"
    assert ("The backend has lost entries of the history" in run.sentence) == has_lost_entries


def test_looks_share_their_wait_until_the_contact_breaks(clock: Clock):
    contact = StoreContact()
    for _ in range(10):
        look(without_records(), contact=contact)
    assert clock.now == 5

    clock.now = 100
    look(without_records(), contact=contact)
    assert clock.now == 105


def test_a_second_outage_during_the_wait_is_an_error_and_no_loss(clock: Clock):
    backend = without_records()
    failing_read = Mock(side_effect=RendezvousConnectionError("refused"))
    clock.action_by_time[1] = lambda: setattr(backend, "roster", failing_read)
    with pytest.raises(RendezvousConnectionError):
        look(backend)


@pytest.mark.parametrize("uptime", [2, 9000], ids=["the server was restarted", "the server was suspended"])
def test_nodes_that_are_back_after_an_outage_are_shown_before_their_leader_renews_the_register(uptime, monkeypatch):
    backend = without_records(uptime=uptime)
    backend.expires_in = lambda: 300.0  # the last renewal was 30 s ago
    report_back(backend)
    monkeypatch.setattr("time.sleep", Mock(side_effect=AssertionError("it waits")))
    assert look(backend).state == "running"


def test_a_run_key_does_not_hide_the_uptime():
    assert SignedBackend(without_records(uptime=2), "job", "key").uptime() == 2


@pytest.mark.parametrize("outage", ["before the command", "during the question"])
def test_free_spares_a_job_that_has_yet_to_report_back(outage: str, clock: Clock, monkeypatch, capsys):
    backend = without_records()
    monkeypatch.setattr("rdzv_command.change_commands.open_run", lambda *_: nullcontext(Mock(backend=backend)))
    if outage == "before the command":
        clock.action_by_time[1] = lambda: report_back(backend)
        monkeypatch.setattr("rdzv_command.change_commands._confirm", Mock())
    else:
        clock.action_by_time[66] = lambda: report_back(backend)
        monkeypatch.setattr("rdzv_command.change_commands._confirm", lambda *_: clock.sleep(60))

    assert main(["free", "job"]) == 1
    assert "1 of its nodes are alive" in capsys.readouterr().err


# --- real servers --------------------------------------------------------------------------------------------

TTL = 6
NODE = f"""
import sys
from rdzv_core import RendezvousParameters, get_rendezvous_handler
parameters = RendezvousParameters(*sys.argv[1:], "job", 1, 1, "127.0.0.1", keep_alive_interval={TTL / 3})
handler = get_rendezvous_handler(parameters)
handler.next_rendezvous()
sys.stdin.read()
"""


@pytest.fixture(params=["redis", pytest.param("etcd-v3", marks=pytest.mark.before_release)])
def backend_name(request: pytest.FixtureRequest) -> str:
    return request.param


@pytest.fixture
def server(backend_name: str, tmp_path: Path) -> Iterator[RedisServer | EtcdServer]:
    with RedisServer(arguments=["--dir", str(tmp_path)]) if backend_name == "redis" else EtcdServer() as server:
        yield server


@pytest.fixture
def node(backend_name: str, server: RedisServer | EtcdServer) -> Iterator[subprocess.Popen]:
    with subprocess.Popen([sys.executable, "-c", NODE, backend_name, server.endpoint], stdin=subprocess.PIPE) as node:
        yield node
        node.kill()


def kill_with_data_kept(server: RedisServer | EtcdServer) -> None:
    if isinstance(server, RedisServer):
        with socket.create_connection((server.host, server.port)) as connection:
            connection.sendall(b"SAVE\r\n")
            assert connection.recv(64) == b"+OK\r\n"
    server.kill()


def test_show_waits_for_the_nodes_if_redis_has_started_from_an_old_snapshot(clock: Clock, tmp_path: Path, capsys):
    with RedisServer(arguments=["--dir", str(tmp_path)]) as server:
        endpoint = f"redis://{server.endpoint}"
        with open_run(endpoint, "job") as handler:
            for event in (decided(9000), stop(7000)):
                handler.backend.remember(encode_event(event), 600.0)
        kill_with_data_kept(server)
        server.start()

        with open_run(endpoint, "job") as handler:
            clock.action_by_time[1] = lambda: report_back(handler.backend, CLAIM)
            with patch.object(empty_roster, "USUAL_TTL", 600.0):  # a busy machine may take long until the command reads
                assert main(["show", "job", "--json", f"--endpoint={endpoint}"]) == 0
    assert json.loads(capsys.readouterr().out)["state"] == "running"


@pytest.mark.slow
@pytest.mark.needs_torch
def test_a_job_is_not_lost_after_a_restart_of_the_server_but_after_a_kill(
    backend_name, server, node, monkeypatch, capsys
):
    def rdzv(*words: str) -> str:
        main([*words, f"--endpoint={server.endpoint}", f"--backend={backend_name}"])
        return capsys.readouterr().out

    def state() -> str:
        return json.loads(rdzv("show", "job", "--json"))["state"]

    def resume_node_and_sleep(seconds: float) -> None:
        node.send_signal(signal.SIGCONT)
        time.sleep(seconds)

    eventually("it runs", lambda: "begins with" in rdzv("history", "job"), within=90, every=0.2)

    # The node is held until the command waits for it, so the command always reads first.
    kill_with_data_kept(server)
    time.sleep(TTL + 1)  # the outage
    node.send_signal(signal.SIGSTOP)
    monkeypatch.setattr(empty_roster, "sleep", resume_node_and_sleep)
    server.start()
    assert state() == "running"

    node.kill()
    eventually("it is lost", lambda: state() == "lost", within=60, every=0.5)
