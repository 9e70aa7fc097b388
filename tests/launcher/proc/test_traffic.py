"""The bytes on real TCP connections."""

from __future__ import annotations

import socket
from collections.abc import Iterator

import pytest

from rdzv_launcher.proc.traffic import Bytes, Connections, Traffic


@pytest.fixture
def connected(start_process) -> Iterator[tuple]:
    """A process with the socket ``near``, and the other end of that."""
    process = start_process()
    with socket.create_server(("127.0.0.1", 0)) as server:
        process.do(f"import _socket; near = _socket.socket(); near.connect({server.getsockname()})")
        with server.accept()[0] as far:
            yield process, far


def exchange(process, far: socket.socket, sent: int, received: int) -> None:
    """The answer acknowledges what was sent, so both counts are final."""
    process.do(f"near.sendall(bytes({sent}))")
    far.recv(sent, socket.MSG_WAITALL)
    far.sendall(bytes(received))
    process.do(f"near.recv({received}, _socket.MSG_WAITALL)")


def test_each_scan_returns_the_bytes_since_the_previous_one(connected):
    (process, far), traffic = connected, Traffic()
    exchange(process, far, 900, 900)
    assert traffic.look([process.pid], Connections()) == {}
    exchange(process, far, 5000, 70)
    assert traffic.look([process.pid], Connections()) == {process.pid: Bytes(5000, 70)}
    assert traffic.look([process.pid], Connections()) == {}


def test_a_connection_that_a_fork_has_inherited_counts_once(connected):
    (process, far), traffic = connected, Traffic()
    pids = [process.pid, process.fork()]
    traffic.look(pids, Connections())
    exchange(process, far, 5000, 70)
    assert list(traffic.look(pids, Connections()).values()) == [Bytes(5000, 70)]


def test_a_new_connection_counts_from_its_start_and_a_closed_one_not_at_all(connected):
    (process, far), traffic = connected, Traffic()
    traffic.look([], Connections())
    exchange(process, far, 5000, 70)
    assert traffic.look([process.pid], Connections())[process.pid].received == 70
    process.do("near.close()")
    assert traffic.look([process.pid], Connections()) == {}


def test_no_traffic_is_reported_without_netlink(connected, monkeypatch):
    monkeypatch.delattr(socket, "AF_NETLINK")
    assert Traffic().look([connected[0].pid], Connections()) == {}


def test_small_transfers_accumulate_until_they_are_attributed(connected):
    (process, far), traffic = connected, Traffic()
    traffic.look([process.pid], Connections())
    total = Bytes()
    for _ in range(5):  # a stranger's traffic may start the search sooner
        exchange(process, far, 1000, 10)
        new = traffic.look([process.pid], Connections()).get(process.pid, Bytes())
        total = Bytes(total.sent + new.sent, total.received + new.received)
    assert total == Bytes(5000, 50)


def test_connections_of_unrelated_processes_do_not_count(connected, start_process):
    (stranger, far), traffic = connected, Traffic()
    pids = [start_process().pid]
    traffic.look(pids, Connections())
    exchange(stranger, far, 5000, 70)
    assert traffic.look(pids, Connections()) == {}


def test_the_connection_of_a_process_that_is_found_late_counts(connected):
    (process, far), traffic = connected, Traffic()
    traffic.look([], Connections())
    exchange(process, far, 5000, 70)
    assert traffic.look([], Connections()) == {}
    exchange(process, far, 6000, 70)
    assert traffic.look([process.pid], Connections()) == {process.pid: Bytes(6000, 70)}


def test_connections_that_no_process_has_accepted_do_not_hide_a_transfer(connected):
    (process, far), traffic = connected, Traffic()
    with socket.create_server(("127.0.0.1", 0)) as server:
        with socket.create_connection(server.getsockname()) as busy:
            busy.sendall(bytes(30_000))
            traffic.look([process.pid], Connections())
            server.accept()[0].close()

        with socket.create_connection(server.getsockname()):  # the kernel lists it under the same inode, 0
            exchange(process, far, 5000, 70)
            assert traffic.look([process.pid], Connections()) == {process.pid: Bytes(5000, 70)}
