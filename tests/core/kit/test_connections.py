"""Streams, pools, pauses and TLS errors. The plugins' tests try them on real servers."""

from __future__ import annotations

import gc
import select
import socket
import ssl
from contextlib import closing
from time import monotonic

import pytest
from rdzv_testing.conformance import Waiting, together

from rdzv_core.endpoint import Address
from rdzv_core.kit.backoff import Backoff
from rdzv_core.kit.forks import PerProcess
from rdzv_core.kit.http import Connection, Pool
from rdzv_core.kit.stream import Stream
from rdzv_core.kit.tls import client_context
from rdzv_core.kit.tls_errors import diagnose

HERE = Address(host="127.0.0.1", port=1)


def later() -> float:
    return monotonic() + 60


@pytest.fixture
def server(monkeypatch):
    """The other end of the next connection."""
    ours, theirs = socket.socketpair()
    monkeypatch.setattr("rdzv_core.kit.stream.dial", lambda *_, **__: ours)
    with ours, theirs:
        yield theirs


def test_backoff_doubles_up_to_the_limit():
    backoff = Backoff(1, 5)
    for _ in range(2):
        assert all(limit / 2 <= backoff.next() <= limit for limit in (1, 2, 4, 5, 5))
        backoff.reset()


def test_per_process_value_is_shared_by_all_threads():
    value = PerProcess(object)
    assert value.peek() is None
    assert set(together([value.get] * 4)) == {value.peek()}


def test_stream_read_times_out_at_the_deadline_even_if_more_data_arrives(server):
    stream, deadline = Stream(HERE, None, later()), monotonic()
    server.send(b"a")
    assert stream.read(deadline) == b"a"
    server.send(b"b")
    with pytest.raises(TimeoutError):
        stream.read(deadline)
    assert stream.read(later()) == b"b"


def test_stream_write_times_out_if_the_peer_does_not_read(server):
    with pytest.raises(TimeoutError):
        Stream(HERE, None, later()).write(bytes(10_000_000), monotonic() + 0.01)


def test_read_lines_keeps_a_partial_line_across_a_timeout_and_splits_at_chunk_ends(server):
    connection = Connection(HERE, None, later())
    server.send(b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n2\r\n{a\r\n")
    assert connection.request("GET", "/", {}, b"", later()).status == 200
    assert connection.read_lines(monotonic()) == []
    server.send(b"1\r\n}\r\n3\r\n{b}\r\n")
    server.shutdown(socket.SHUT_WR)
    assert connection.read_lines(later(), lambda text: text.endswith(b"}")) == [b"{a}", b"{b}"]
    with pytest.raises(ConnectionError):
        connection.read_lines(later())


@pytest.mark.parametrize(("path", "value"), [("/a b", ""), ("/", "token\r\n")])
def test_request_with_invalid_path_or_header_is_rejected(server, path, value):
    with pytest.raises(ConnectionError, match="does not allow"):
        Connection(HERE, None, later()).request("GET", path, {"Authorization": value}, b"", later())


def test_pool_reuses_a_connection_and_close_interrupts_its_request(server):
    pool = Pool(lambda deadline: Connection(HERE, None, deadline))
    with pool.borrow(later()) as first:
        pass

    with pool.borrow(later()) as second:
        assert second is first
        asking = Waiting(lambda: second.request("GET", "/", {}, b"", later()))
        assert server.recv(1000)

        pool.close()
        with pytest.raises(ConnectionError):
            asking.result()

    with pytest.raises(ConnectionError, match="client is closed"):
        pool.take(later())


def test_diagnose_finds_a_tls_error_in_the_exception_chain(server):
    opening = Waiting(lambda: Stream(HERE, ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT), later(), server_name="other.test"))
    assert b"other.test" in server.recv(65536)
    server.send(b"-ERR unknown command\r\n")
    with pytest.raises(ssl.SSLError) as caught:
        opening.result()
    wrapped = RuntimeError()
    assert diagnose(wrapped) is None
    wrapped.__context__ = caught.value
    failure = diagnose(wrapped, plain="redis://")
    assert (failure.reason, failure.permanent) == ("it does not speak TLS; check the port, or write redis://", True)


def test_a_reset_before_the_handshake_leaves_no_socket_open(monkeypatch):
    with socket.create_server(("127.0.0.1", 0)) as listener:
        reset = socket.create_connection(listener.getsockname())
    with closing(select.epoll()) as events:
        events.register(reset, select.EPOLLIN)
        assert events.poll(60)
    monkeypatch.setattr("rdzv_core.kit.stream.dial", lambda *_, **__: reset)
    with pytest.raises(ConnectionError):
        Stream(HERE, client_context(), later())
    gc.collect()  # an open socket warns now, and that fails the test
