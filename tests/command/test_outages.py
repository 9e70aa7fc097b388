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
from unittest.mock import Mock

import pytest
from rdzv_etcd import EtcdServer
from rdzv_redis import RedisServer
from rdzv_testing.memory import MemoryBackend, MemoryStore
from rdzv_testing.suite import eventually

from rdzv_core.command import main
from rdzv_core.errors import RendezvousConnectionError
from rdzv_core.events import Event, RoundDecided
from rdzv_core.runs import JobStopped, StoreContact, look, needs_attention
from rdzv_engine.history.entries import encode_event
from rdzv_engine.machine.state.record import Record
from rdzv_engine.machine.state.register import Page, Register
from rdzv_engine.machine.state.rules import Rules
from rdzv_engine.node.base.node_lists import publish_pages
from rdzv_engine.runs import empty_roster
from rdzv_engine.runtime.clock import time_of_day
from rdzv_engine.runtime.signed import SignedBackend
from rdzv_engine.wire import encode_record, encode_register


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


def report_back(backend: MemoryBackend) -> None:
    record = Record(node_id="n0", seq=1, addr="gpu-0", pid=1, local_id=0, min_nodes=2, max_nodes=2)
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
    "killed long ago": (lambda: without_records(decided(9000), stop(700), has_register=False, uptime=2), 0),
    "preempted": (lambda: without_records(decided(9000), stop(9, "preempted"), uptime=2), 0),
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


def test_nodes_that_are_back_after_a_restart_are_shown_before_their_leader_renews_the_register(monkeypatch):
    backend = without_records(uptime=2)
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
