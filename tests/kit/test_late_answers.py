"""A pool of HTTP connections, and a server that answers late or never."""

from __future__ import annotations

import socket
from contextlib import ExitStack, closing
from time import monotonic

import pytest
from rdzv_testing.conformance import Waiting

from rdzv_core.endpoint import Address
from rdzv_core.kit.http import Connection, Pool
from rdzv_core.kit.patience import Patience, waiting_until

LONG = 60.0


def answer(body: bytes) -> bytes:
    return b"HTTP/1.1 200 OK\r\nContent-Length: %d\r\n\r\n%b" % (len(body), body)


class Client:
    """A pool with one idle connection. ``servers`` has the other end of each."""

    def __init__(self, stack):
        self.stack, self.servers, self.patience = stack, [], Patience(LONG)
        self.pool = stack.enter_context(closing(Pool(self.connect, self.patience)))

    def dial(self, *_, **__):
        ours, theirs = socket.socketpair()
        self.servers.append(self.stack.enter_context(theirs))
        return ours

    def connect(self, deadline):
        return Connection(Address(host="127.0.0.1", port=1), None, deadline, patience=self.patience)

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
        with made.pool.borrow(monotonic() + LONG):
            pass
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


def test_a_connection_that_stays_silent_is_replaced(client):
    client.give_up("/first")
    client.patience.timeout = client.patience.ttl = 0.01
    with client.pool.borrow(monotonic() + LONG):
        assert client.servers[0].recv(1000).startswith(b"GET /first")
        assert client.servers[0].recv(1000) == b""


def test_a_late_request_can_be_cancelled(client):
    client.give_up("/first")
    client.pool.close_late()
    assert client.servers[0].recv(1000)
    assert client.servers[0].recv(1000) == b""


def test_a_store_waits_beyond_the_deadline_of_a_request(client):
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
