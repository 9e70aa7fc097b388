"""Connections between launchers: what shows that one has died, and what does not."""

from __future__ import annotations

import asyncio
import errno
import os
import socket
import struct
import threading
from collections.abc import Callable, Iterator
from contextlib import ExitStack

import pytest
from rdzv_testing.proxy import FaultProxy
from rdzv_testing.suite import eventually

from rdzv_core.kit.tcp_store import listen_everywhere
from rdzv_engine.machine.follow import Assignment
from rdzv_engine.machine.state.register import Bootstrap
from rdzv_engine.node.base.orders import PeerHeartbeat
from rdzv_engine.runtime.peers import GOODBYE, LONGEST_PAUSE, Peers


class Launcher:
    """The connections of one node, and the deaths that it reports."""

    def __init__(self, name: str, ports: range | None = None) -> None:
        self.name = name
        self.peers = Peers(name, ports)
        self.reported: list[str] = []
        self.silent: list[tuple[str, bool]] = []
        self.heard: list[str] = []
        self.heartbeats: list[tuple[str, PeerHeartbeat]] = []
        self.news = b""
        self.told: list[bytes] = []
        self.peers.share_news(lambda: self.news, self.told.append)
        self.peers.report_to(
            self.reported.append,
            lambda *said: self.silent.append(said),
            self.heard.append,
            lambda *said: self.heartbeats.append(said),
        )

    def takes_hints(self) -> list[bytes]:
        hints: list[bytes] = []
        self.peers.share_hints(hints.append)
        return hints

    def joins(self, port: int, rank: int = 1, round: int = 1) -> None:
        assignment = Assignment(life="l", round=round, round_id=f"r{round}", rank=rank, member_count=9)
        self.peers.connect(assignment, Bootstrap(addr="127.0.0.1", port=1, peer_port=port))

    def meets(self, *names: str) -> None:
        eventually(f"{self.name} is connected to {names}", lambda: {*self.peers._connection_by_id} == {*names})

    def reports(self, *names: str) -> None:
        eventually(f"{self.name} reports {names}", lambda: self.reported)
        assert self.reported == [*names]


@pytest.fixture
def launcher() -> Iterator[Callable[..., Launcher]]:
    with ExitStack() as stack:

        def make(name: str, ports: range | None = None) -> Launcher:
            made = Launcher(name, ports)
            stack.callback(made.peers.close)
            return made

        yield make


@pytest.fixture
def rank_0(launcher) -> Launcher:
    return launcher("rank 0")


@pytest.fixture
def way(rank_0) -> Iterator[FaultProxy]:
    """The network between a member and rank 0."""
    with FaultProxy("127.0.0.1", rank_0.peers.listen("127.0.0.1")) as proxy:
        yield proxy


def test_rank_0_reports_a_member_whose_connection_ends_and_is_not_made_again(launcher, rank_0, way):
    member = launcher("a")
    member.joins(way.port)
    rank_0.meets("a")
    member.meets("rank 0")  # with the greeting unread, the proxy would send a reset
    way.refuse = True
    way.cut(reset=False)
    rank_0.reports("a")


def test_the_members_report_rank_0_when_nobody_listens_there_any_more(launcher, rank_0, way):
    first, fourth = launcher("a"), launcher("d")
    first.joins(way.port, rank=1)
    fourth.joins(way.port, rank=4)
    rank_0.meets("a", "d")
    for member in (first, fourth):
        member.meets("rank 0")
    way.die()
    first.reports("rank 0")
    eventually("rank 4 has given up", lambda: fourth.peers._rank_0_task.done())
    assert fourth.reported == []


def test_a_member_keeps_its_connection_to_the_same_rank_0_and_reports_by_its_new_rank(launcher, way):
    member = launcher("a")
    member.joins(way.port, rank=4)
    member.meets("rank 0")
    task = member.peers._rank_0_task
    member.joins(way.port, rank=1, round=2)
    assert member.peers._rank_0_task is task
    way.die()
    member.reports("rank 0")
    assert way.connections == 1


def test_a_member_connects_to_a_new_rank_0_at_the_address_of_the_last(launcher, rank_0, way):
    member, successor = launcher("a"), launcher("successor")
    member.joins(way.port)
    member.meets("rank 0")
    rank_0.peers.close()
    member.meets()
    way.lead_to("127.0.0.1", successor.peers.listen("127.0.0.1"))
    member.joins(way.port, round=2)
    member.meets("successor")


def test_a_connection_that_was_only_cut_is_made_again(launcher, rank_0, way, monkeypatch):
    monkeypatch.setattr("rdzv_engine.runtime.peers.LONE_RECONNECT_SECONDS", 3.0)  # for busy machines
    one, other = launcher("a"), launcher("b")
    one.joins(way.port)
    rank_0.meets("a")

    way.cut()
    eventually("it has connected again", lambda: way.connections == 2)
    rank_0.meets("a")

    other.joins(rank_0.peers.listen("127.0.0.1"))
    rank_0.meets("a", "b")
    one.meets("rank 0")

    way.refuse = True
    way.cut(reset=False)
    rank_0.reports("a")  # once
    assert one.reported == []


def test_members_have_more_time_to_come_back_if_several_connections_end(rank_0, monkeypatch):
    monkeypatch.setattr("rdzv_engine.runtime.peers.RECONNECT_SECONDS", 3600.0)
    monkeypatch.setattr("rdzv_engine.runtime.peers.LONE_RECONNECT_SECONDS", 0.0)
    pauses, sleep = [], asyncio.sleep
    monkeypatch.setattr(asyncio, "sleep", lambda seconds: sleep(pauses.append(seconds) or seconds))

    def end_connection(name: bytes) -> None:
        with socket.create_connection(("127.0.0.1", rank_0.peers.listen("127.0.0.1")), timeout=30) as connection:
            connection.sendall(name + b"\n")
            assert connection.recv(100) == b"rank 0\n"

    end_connection(b"alone")
    rank_0.reports("alone")
    end_connection(b"second")
    eventually("it waits for the second", lambda: 3600.0 in pauses)
    assert rank_0.reported == ["alone"]


def test_a_member_that_connects_again_in_time_has_not_died(rank_0, monkeypatch):
    address = ("127.0.0.1", rank_0.peers.listen("127.0.0.1"))
    is_back, sleep = threading.Event(), asyncio.sleep

    async def sleep_until_it_is_back(seconds: float) -> None:
        await sleep(0)
        while seconds and not is_back.is_set():
            await sleep(0.01)

    def connect() -> socket.socket:
        connection = socket.create_connection(address, timeout=30)
        connection.sendall(b"a\n")
        assert connection.recv(100) == b"rank 0\n"
        rank_0.meets("a")
        return connection

    monkeypatch.setattr(asyncio, "sleep", sleep_until_it_is_back)
    connect().close()
    rank_0.meets()
    with connect():
        is_back.set()
        eventually("the first connection was judged", lambda: len(rank_0.peers._serving) == 1)
        assert (rank_0.reported, rank_0.silent) == ([], [])


def test_a_member_that_is_refused_tries_again_at_once_and_then_ever_more_seldom(launcher, monkeypatch):
    pauses, sleep = [], asyncio.sleep

    async def note_pause(seconds: float) -> None:
        pauses.append(seconds)
        await sleep(0 if len(pauses) < 30 else seconds)

    monkeypatch.setattr(asyncio, "sleep", note_pause)
    with socket.socket() as not_listening:
        not_listening.bind(("127.0.0.1", 0))
        member = launcher("a")
        member.joins(not_listening.getsockname()[1])
        eventually("it has tried often", lambda: len(pauses) >= 30)
        member.peers.close()
    assert pauses[0] == 0
    assert max(pauses) > LONGEST_PAUSE / 4


def test_a_connection_that_ends_while_it_is_made_is_made_again(launcher, rank_0, way, monkeypatch):
    """Its other side has no address any more."""
    known = asyncio.StreamWriter.get_extra_info
    monkeypatch.setattr(
        asyncio.StreamWriter, "get_extra_info", lambda writer, name: None if name == "peername" else known(writer, name)
    )
    launcher("a").joins(way.port)
    rank_0.meets("a")
    way.cut()
    eventually("it has connected again", lambda: way.connections == 2)


def test_the_end_of_an_old_connection_is_no_death_if_there_is_a_new_one(rank_0):
    """A firewall may have cut the old one off for the member only."""
    address = ("127.0.0.1", rank_0.peers.listen("127.0.0.1"))
    with ExitStack() as stack:

        def connect(name: str) -> tuple[socket.socket, asyncio.StreamWriter]:
            before = rank_0.peers._connection_by_id.get(name)
            connection = stack.enter_context(socket.create_connection(address, timeout=10))
            connection.sendall(f"{name}\n".encode())
            assert connection.recv(100) == b"rank 0\n"
            eventually(f"{name} is connected", lambda: rank_0.peers._connection_by_id.get(name) not in (None, before))
            return connection, rank_0.peers._connection_by_id[name]

        old, writer = connect("a")
        connect("a")
        killed, _ = connect("b")
        old.close()
        eventually("the end of the old connection was seen", writer.is_closing)
        killed.close()
        rank_0.reports("b")


def test_a_peer_that_says_goodbye_has_not_died(launcher, rank_0, way):
    leaver, mover, killed = launcher("a"), launcher("b"), launcher("c")
    for member in (leaver, mover, killed):
        member.joins(way.port)
    rank_0.meets("a", "b", "c")

    next_rank_0 = launcher("next")
    leaver.peers.close()
    mover.joins(next_rank_0.peers.listen("127.0.0.1"), round=2)
    next_rank_0.meets("b")
    mover.joins(way.port)  # a thread of the last round that was late
    rank_0.meets("c")

    killed.meets("rank 0")
    way.refuse = True
    way.cut(reset=False)
    rank_0.reports("c")


def test_a_rank_0_that_says_goodbye_has_not_died(launcher, rank_0, way):
    member = launcher("a")
    member.joins(way.port)
    member.meets("rank 0")
    rank_0.peers.close()
    eventually("it does not connect again", lambda: member.peers._rank_0_task.done())
    assert member.reported == []


def test_listening_port_is_stable_and_within_the_allowed_range(launcher):
    with listen_everywhere(0) as taken:
        first = taken.getsockname()[1]
        node = launcher("a", range(first, first + 20))
        port = node.peers.listen("127.0.0.1")
        assert first < port < first + 20
        assert node.peers.listen("127.0.0.1") == port


@pytest.mark.filterwarnings("ignore:.*multi-threaded:DeprecationWarning")
def test_a_child_that_was_forked_does_not_hide_a_death(launcher, rank_0):
    member = launcher("a")
    member.joins(rank_0.peers.listen("127.0.0.1"))
    rank_0.meets("a")

    reader, writer = os.pipe()
    child = os.fork()
    if child == 0:
        os.close(writer)
        os.read(reader, 1)  # lives as long as the test
        os._exit(0)

    try:
        member.peers.close(left=False)
        rank_0.reports("a")
    finally:
        os.close(writer)
        os.waitpid(child, 0)


def test_listen_returns_no_port_while_file_descriptors_are_exhausted(launcher, monkeypatch: pytest.MonkeyPatch):
    def refuse() -> None:
        raise OSError(errno.EMFILE, "Too many open files")

    node = launcher("a")
    with monkeypatch.context() as full:
        full.setattr(asyncio, "new_event_loop", refuse)
        assert node.peers.listen("127.0.0.1") == 0
    assert node.peers.listen("127.0.0.1") > 0


def test_listen_after_close_opens_no_port(launcher):
    node = launcher("a")
    node.peers.close()
    assert node.peers.listen("127.0.0.1") == 0


def test_a_reset_is_a_suspicion_on_both_ends_until_the_connection_is_back(launcher, rank_0, way):
    """A kernel that has given up after silence answers with a reset, though its launcher lives."""
    member = launcher("a")
    member.joins(way.port)
    rank_0.meets("a")
    member.meets("rank 0")

    way.refuse = True
    way.cut()
    eventually("both suspect", lambda: rank_0.silent and member.silent)

    way.refuse = False
    eventually("both have heard", lambda: rank_0.heard and member.heard)

    assert (rank_0.silent, rank_0.heard, rank_0.reported) == ([("a", True)], ["a"], [])
    assert (member.silent, member.heard, member.reported) == ([("rank 0", False)], ["rank 0"], [])


def test_a_heartbeat_reaches_rank_0_and_is_no_goodbye(launcher, rank_0, way):
    member = launcher("a")
    to_say = []
    member.peers.send_heartbeats_with(lambda: to_say.pop() if to_say else None, 0.01)
    member.joins(way.port)
    member.meets("rank 0")
    to_say += [PeerHeartbeat("r1", (1,))] * 2
    eventually("both heartbeats have come", lambda: rank_0.heartbeats == [("a", PeerHeartbeat("r1", (1,)))] * 2)
    way.refuse = True
    way.cut(reset=False)
    rank_0.reports("a")


def test_rank_0_sends_updates_in_reply_to_heartbeats_and_otherwise_at_its_goodbye(launcher, rank_0):
    cut_off, other = launcher("a"), launcher("b")
    cut_off.peers.send_heartbeats_with(lambda: PeerHeartbeat("r1", (1,)), 0.01)
    for member in (cut_off, other):
        member.joins(rank_0.peers.listen("127.0.0.1"))
    rank_0.meets("a", "b")

    for rank_0.news in (b"quiet", b"restart"):
        eventually("it has heard", lambda: rank_0.news in cut_off.told)
    rank_0.peers.close()
    for member in (cut_off, other):
        eventually("it has read the goodbye", member.peers._rank_0_task.done)

    assert (cut_off.told, other.told, other.reported) == ([b"quiet", b"restart"], [b"restart"], [])


def test_a_member_that_has_sent_a_heartbeat_hears_of_the_next_round_at_once(launcher, rank_0):
    member, heartbeats, rank_0.news = launcher("a"), [], b"quiet"
    member.peers.send_heartbeats_with(lambda: heartbeats.pop() if heartbeats else None, 0.01)
    member.joins(port := rank_0.peers.listen("127.0.0.1"))
    member.meets("rank 0")
    heartbeats.append(PeerHeartbeat("r1", (1,)))
    eventually("it has heard", lambda: member.told)
    rank_0.news = b"next"
    rank_0.joins(port, rank=0, round=2)
    eventually("it has heard again", lambda: member.told == [b"quiet", b"next"])


def test_a_member_that_goes_to_another_rank_0_tells_the_last_one(launcher, rank_0):
    member = launcher("a")
    member.joins(rank_0.peers.listen("127.0.0.1"))
    member.meets("rank 0")
    member.news = b"next"
    member.joins(launcher("next").peers.listen("127.0.0.1"), round=2)
    eventually("it has heard", lambda: rank_0.told == [b"next"])


def test_a_member_gets_the_hints_of_rank_0_while_it_is_connected(launcher, rank_0):
    member = launcher("a")
    of_rank_0, of_member = rank_0.takes_hints(), member.takes_hints()
    rank_0.peers.send_hint(b"before")
    member.joins(rank_0.peers.listen("127.0.0.1"))
    eventually("it has the last hint", lambda: of_member == [b"before"])
    assert (member.peers.hinting_node(), rank_0.peers.hinting_node()) == ("rank 0", "")

    member.peers.send_hint(b"upwards")
    rank_0.peers.send_hint(b"after")
    eventually("it has the next hint", lambda: of_member == [b"before", b"after"])

    rank_0.peers.close()
    eventually("it polls again", lambda: not member.peers.hinting_node())
    assert of_rank_0 == []


def test_a_former_rank_0_polls_until_its_members_have_left(launcher, rank_0):
    member, successor = launcher("a"), launcher("next")
    for node in (member, successor, rank_0):
        node.takes_hints()
    member.joins(rank_0.peers.listen("127.0.0.1"))
    rank_0.joins(successor.peers.listen("127.0.0.1"))
    rank_0.meets("a", "next")
    assert rank_0.peers.hinting_node() == ""

    member.peers.close()
    eventually("it relies on the new rank 0", lambda: rank_0.peers.hinting_node() == "next")


def test_a_node_that_takes_no_hints_gets_none(rank_0):
    rank_0.takes_hints()
    rank_0.peers.send_hint(b"news")
    port = rank_0.peers.listen("127.0.0.1")
    with socket.create_connection(("127.0.0.1", port), timeout=30) as member, member.makefile("rb") as lines:
        member.sendall(b"a  \n")
        rank_0.meets("a")
        rank_0.peers.close()
        assert [lines.readline(), lines.readline()] == [b"rank 0   \n", GOODBYE]


def test_a_member_does_not_rely_on_a_rank_0_without_hints(launcher, rank_0):
    member = launcher("a")
    member.takes_hints()
    member.joins(rank_0.peers.listen("127.0.0.1"))
    member.meets("rank 0")
    assert member.peers.hinting_node() == ""


def test_a_member_that_takes_hints_is_not_asked_before_it_can_have_noticed_a_reset(launcher, rank_0, monkeypatch):
    """A firewall has reset only rank 0's end. The member does not poll yet, so it would miss the probe."""
    waits = []
    real_sleep = asyncio.sleep
    monkeypatch.setattr(asyncio, "sleep", lambda seconds: waits.append(seconds) or real_sleep(0))
    rank_0.takes_hints()
    with socket.create_connection(("127.0.0.1", rank_0.peers.listen("127.0.0.1")), timeout=30) as member:
        member.sendall(b"a   \n")
        rank_0.meets("a")
        at_rank_0 = rank_0.peers._connection_by_id["a"].get_extra_info("socket")
        eventually("it limits", lambda: at_rank_0.getsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT) == 4000)
        member.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))

    eventually("rank 0 asks", lambda: rank_0.silent == [("a", True)])
    assert sum(waits) >= 4


def test_rank_0_listens_at_each_address_that_it_has_published(rank_0):
    for address in ("127.0.0.1", "127.0.0.2"):
        with socket.create_connection((address, rank_0.peers.listen(address)), timeout=30) as connection:
            assert connection.recv(100) == b"rank 0\n"


def test_rank_0_accepts_no_peers_if_the_open_file_limit_is_too_low(rank_0, monkeypatch, caplog):
    monkeypatch.setattr("rdzv_engine.runtime.peers.raise_file_limit", lambda: 1024)
    assert [rank_0.peers.listen("127.0.0.1", 500) for _ in range(2)] == [0, 0]
    assert caplog.text.count("it is limited to 1024 open files, and 500 nodes need 1564") == 1


def test_file_descriptor_shortage_is_logged_once_and_members_are_accepted_later(launcher, rank_0, monkeypatch, caplog):
    port, accept = rank_0.peers.listen("127.0.0.1"), socket.socket.accept
    errors = [OSError(errno.EMFILE, "Too many open files")] * 3

    def accept_or_fail(listener: socket.socket):
        if errors and listener.getsockname()[1] == port:
            raise errors.pop()
        return accept(listener)

    monkeypatch.setattr(socket.socket, "accept", accept_or_fail)
    monkeypatch.setattr("rdzv_engine.runtime.peers.ACCEPT_PAUSE", 0.01)
    launcher("a").joins(port)
    rank_0.meets("a")
    assert caplog.text.count("Too many open files") == 1
