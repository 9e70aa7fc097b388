"""A pool of HTTP connections, and a server that answers late or never."""

from __future__ import annotations

import socket
import threading
import time
from contextlib import ExitStack, closing

import pytest
from rdzv_testing.conformance import Waiting, eventually

from rdzv_core.endpoint import Address
from rdzv_core.kit.http import Connection, Pool
from rdzv_core.kit.patience import Patience, waiting_until

LONG = 60.0
SKIPPED = [0.0]


def monotonic():
    return time.monotonic() + SKIPPED[0]


def answer(body: bytes) -> bytes:
    return b"HTTP/1.1 200 OK\r\nContent-Length: %d\r\n\r\n%b" % (len(body), body)


class Client:
    """A pool with one idle connection. ``servers`` has the other end of each."""

    def __init__(self, stack):
        self.stack, self.servers, self.patience = stack, [], Patience(LONG)
        self.has_tls = False
        self.pool = stack.enter_context(closing(Pool(self.connect, self.patience)))

    def dial(self, *_, **__):
        ours, theirs = socket.socketpair()
        self.servers.append(self.stack.enter_context(theirs))
        return ours

    def connect(self, deadline):
        connection = Connection(Address(host="127.0.0.1", port=1), None, deadline, patience=self.patience)
        connection.has_tls = self.has_tls
        return connection

    def server(self, index):
        eventually("it has connected", lambda: len(self.servers) > index)
        return self.servers[index]

    def let_pass(self, seconds):
        SKIPPED[0] += seconds

    def open_idle(self, count):
        """Borrow so many connections at once. The first is the next to be used."""
        with ExitStack() as lent:
            return [lent.enter_context(self.pool.borrow(monotonic() + 10 * LONG)) for _ in range(count)]

    def reach(self):
        self.open_idle(1)

    def get(self, path, seconds=LONG):
        deadline = monotonic() + seconds
        with self.pool.borrow(deadline) as connection:
            connection.request("GET", path, {}, b"", deadline)
            return connection.read_body(deadline)

    def give_up(self, path):
        with pytest.raises(TimeoutError):
            self.get(path, 0)


@pytest.fixture
def client(monkeypatch):
    with ExitStack() as stack:
        made = Client(stack)
        monkeypatch.setattr("rdzv_core.kit.stream.dial", made.dial)
        for module in ("stream", "patience", "http.connection", "http.pool"):
            monkeypatch.setattr(f"rdzv_core.kit.{module}.monotonic", monotonic)
        made.reach()
        yield made


def test_a_late_answer_is_awaited_and_dropped_and_its_connection_serves_the_next_request(client):
    client.give_up("/first")
    client.give_up("/second")
    assert client.servers[0].recv(1000).count(b"GET /") == 1
    client.servers[0].send(answer(b"late"))
    third = Waiting(lambda: client.get("/third"))
    assert client.servers[0].recv(1000).startswith(b"GET /third")
    assert client.patience.delay > 0
    client.servers[0].send(answer(b"third"))
    assert (third.result(), len(client.servers)) == (b"third", 1)


def test_a_silent_connection_and_the_idle_ones_are_closed_when_a_new_one_has_answered(client):
    client.open_idle(2)
    client.give_up("/first")
    client.let_pass(LONG)

    second = Waiting(lambda: client.get("/second"))
    assert client.server(2).recv(1000).startswith(b"GET /second")
    assert (client.pool.is_silent, client.pool.losses) == (True, 0)

    client.servers[2].send(answer(b"second"))
    assert second.result() == b"second"
    assert (client.pool.is_silent, client.pool.losses) == (False, 1)
    assert client.servers[0].recv(1000).startswith(b"GET /first")
    assert [server.recv(1000) for server in client.servers[:2]] == [b"", b""]


def test_pool_keeps_its_connections_if_the_silent_one_answers_before_the_new_one(client):
    client.open_idle(2)
    client.give_up("/first")
    client.let_pass(LONG)
    client.reach()
    client.give_up("/second")
    client.servers[0].send(answer(b"first"))
    client.servers[2].send(answer(b"second"))
    client.open_idle(3)
    assert (len(client.servers), client.pool.losses) == (3, 0)


@pytest.mark.parametrize("has_tls", [False, True])
def test_pool_backs_off_reconnecting_to_a_silent_server_only_with_tls(client, has_tls):
    for connection in client.open_idle(1):
        connection.has_tls = client.has_tls = has_tls

    client.give_up("/first")
    client.let_pass(LONG)
    client.reach()
    client.give_up("/second")
    client.let_pass(LONG)

    taking = Waiting(client.reach)
    if has_tls:
        assert taking.blocks()
        assert len(client.servers) == 2
        client.let_pass(2.5 * LONG)
    taking.result()

    assert len(client.servers) == 3


def test_a_request_does_not_wait_for_the_new_connection_that_a_watch_has_taken(client):
    for connection in client.open_idle(1):
        connection.has_tls = client.has_tls = True
    client.give_up("/first")
    client.let_pass(10 * LONG)
    with closing(client.pool.take(monotonic() + LONG)):
        Waiting(client.reach).result()


def test_threads_share_one_attempt_to_connect(client):
    attempts, released = [], threading.Event()

    def connect(deadline):
        attempts.append(deadline)
        released.wait(LONG)
        raise ConnectionRefusedError

    with closing(Pool(connect, client.patience)) as pool:
        first = Waiting(lambda: pool.take(monotonic() + LONG))
        eventually("it connects", lambda: attempts)
        with pytest.raises(TimeoutError):
            pool.take(monotonic())
        released.set()
        with pytest.raises(ConnectionRefusedError):
            first.result()
    assert len(attempts) == 1


def test_close_late_closes_the_connection_of_a_timed_out_request(client):
    client.give_up("/first")
    client.pool.close_late()
    assert client.servers[0].recv(1000)
    assert client.servers[0].recv(1000) == b""


def test_waiting_until_extends_the_deadline_of_a_request(client):
    def get():
        with waiting_until(monotonic() + LONG):
            return client.get("/value", 0)

    getting = Waiting(get)
    assert client.servers[0].recv(1000)
    assert getting.blocks()
    client.servers[0].send(answer(b"value"))
    assert getting.result() == b"value"


def test_a_watch_takes_a_spare_connection_but_not_the_only_one(client):
    with closing(client.pool.take_spare(monotonic() + LONG)):
        assert len(client.servers) == 2
    with client.pool.borrow(monotonic() + LONG):
        with client.pool.borrow(monotonic() + LONG) as spare:
            pass
        with closing(client.pool.take_spare(monotonic() + LONG)) as taken:
            assert (taken, len(client.servers)) == (spare, 3)
