"""The fault proxy does to a connection what each knob says, and nothing else."""

import socket
import threading
import time
from contextlib import contextmanager, suppress

import pytest
from rdzv_testing.conformance import eventually
from rdzv_testing.proxy import FaultProxy

SOON = 20.0
"""Seconds within which what must happen has happened, also on a busy machine."""


@pytest.fixture
def echo():
    """A server that says back what it hears; its list holds what it has answered."""
    listener = socket.create_server(("127.0.0.1", 0))
    heard = []

    def serve(connection):
        with connection, suppress(OSError):  # the other end may be gone
            while data := connection.recv(65536):
                connection.sendall(data)
                heard.append(data)

    def accept():
        while True:
            try:
                connection, _ = listener.accept()
            except OSError:
                return
            threading.Thread(target=serve, args=(connection,), daemon=True).start()

    thread = threading.Thread(target=accept, daemon=True)
    thread.start()
    yield listener.getsockname(), heard
    listener.shutdown(socket.SHUT_RDWR)
    listener.close()
    thread.join(SOON)


@pytest.fixture
def proxy(echo):
    with FaultProxy(*echo[0]) as proxy:
        yield proxy


@contextmanager
def connected(proxy):
    before = proxy.connections
    with socket.create_connection((proxy.host, proxy.port), timeout=SOON) as connection:
        eventually("the proxy has taken it", lambda: proxy.connections > before, within=SOON)
        yield connection


def settle(proxy):
    """Wait until the proxy has dealt with all that was sent before.

    It may take the first connection together with that, but the second one only afterwards.
    """
    with connected(proxy), connected(proxy):
        pass


def echoed(connection, data):
    connection.sendall(data)
    got = b""
    while len(got) < len(data):
        piece = connection.recv(65536)
        if not piece:
            break
        got += piece
    return got


def test_it_carries_all_bytes_and_counts_them(proxy):
    data = bytes(range(256)) * 4000
    with connected(proxy) as one, connected(proxy) as two:
        assert (echoed(one, data), echoed(two, b"two")) == (data, b"two")
        assert (proxy.connections, proxy.open_connections) == (2, 2)
        assert proxy.to_server == proxy.to_client == len(data) + 3
    eventually("both are closed", lambda: proxy.open_connections == 0, within=SOON)


def test_it_counts_connections_that_are_open_at_once(proxy):
    def one_after_the_other():
        for _ in range(20):
            with connected(proxy) as connection:
                assert echoed(connection, b"x") == b"x"
                connection.sendall(b"to be read when the next one is there")

    with connected(proxy) as one, connected(proxy) as two:
        assert echoed(one, b"x") == echoed(two, b"x")
    one_after_the_other()
    assert proxy.most_connections() == 2
    one_after_the_other()
    assert proxy.most_connections() == 1


def test_a_delay_goes_for_both_ways(proxy):
    with connected(proxy) as connection:
        assert echoed(connection, b"fast") == b"fast"
        proxy.delay = 0.1
        began = time.monotonic()
        assert echoed(connection, b"slow") == b"slow"
        assert time.monotonic() - began >= 0.2


def test_a_drip_sends_byte_by_byte(proxy):
    with connected(proxy) as connection:
        proxy.drip = 0.05
        began = time.monotonic()
        assert echoed(connection, b"slow") == b"slow"
        assert time.monotonic() - began >= 0.15


def test_dropped_replies_leave_the_connection(proxy, echo):
    with connected(proxy) as connection:
        proxy.drop_replies = True
        connection.sendall(b"lost")
        eventually("the server has answered it", lambda: echo[1] == [b"lost"], within=SOON)
        settle(proxy)
        proxy.mend()
        assert echoed(connection, b"heard") == b"heard"


def test_dropped_requests_leave_the_connection(proxy, echo):
    with connected(proxy) as connection:
        proxy.half_open()
        connection.sendall(b"lost")
        settle(proxy)
        proxy.mend()
        assert echoed(connection, b"heard") == b"heard"
        eventually("the server has heard the second alone", lambda: echo[1] == [b"heard"], within=SOON)


def test_a_forgotten_connection_stays_silent_and_a_new_one_works(proxy):
    with connected(proxy) as old:
        assert echoed(old, b"heard") == b"heard"
        proxy.forget()
        old.sendall(b"lost")
        with connected(proxy) as new:
            assert echoed(new, b"heard") == b"heard"
            settle(proxy)
        old.setblocking(False)
        with pytest.raises(BlockingIOError):
            old.recv(1)


def test_a_lost_reply_reaches_the_server_and_cuts(proxy, echo):
    with connected(proxy) as connection:
        proxy.lose_replies(1)
        connection.sendall(b"applied")
        with pytest.raises(ConnectionResetError):
            connection.recv(1)
        eventually("the server has answered it", lambda: echo[1] == [b"applied"], within=SOON)
    with connected(proxy) as connection:
        assert echoed(connection, b"next") == b"next"


def test_only_the_reply_to_a_certain_request_is_lost(proxy):
    with connected(proxy) as connection:
        proxy.lose_replies(1, to=b"write")
        assert echoed(connection, b"login") == b"login"
        connection.sendall(b"write 7")
        with pytest.raises(ConnectionResetError):
            connection.recv(1)


def test_a_cut_is_a_reset_or_an_end(proxy):
    with connected(proxy) as connection:
        assert echoed(connection, b"x") == b"x"
        proxy.cut(reset=False)
        assert connection.recv(1) == b""
    with connected(proxy) as connection:
        assert echoed(connection, b"x") == b"x"
        proxy.cut()
        with pytest.raises(ConnectionResetError):
            connection.recv(1)


def test_refused_connections_are_reset(proxy):
    proxy.refuse = True
    with pytest.raises(ConnectionResetError), connected(proxy) as connection:
        connection.recv(1)
    proxy.mend()
    with connected(proxy) as connection:
        assert echoed(connection, b"x") == b"x"


def test_leaving_it_ends_all_connections(echo):
    with FaultProxy(*echo[0]) as proxy:
        connection = socket.create_connection((proxy.host, proxy.port), timeout=SOON)
        assert echoed(connection, b"x") == b"x"
    with connection, pytest.raises(ConnectionResetError):
        connection.recv(1)


def test_a_dead_proxy_refuses_connections_and_returns_on_the_same_port(proxy):
    with connected(proxy) as connection:
        port = proxy.port

        proxy.die()
        with pytest.raises(ConnectionResetError):
            connection.recv(1)
    with pytest.raises(ConnectionRefusedError):
        socket.create_connection((proxy.host, port), timeout=60)

    proxy.revive()
    assert proxy.port == port
    with connected(proxy) as connection:
        connection.sendall(b"again")
        assert connection.recv(64) == b"again"
