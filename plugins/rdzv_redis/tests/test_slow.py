"""A slow server: a call that is late ends neither a login nor a connection. A dead one is still left."""

from __future__ import annotations

import socket
import threading
from contextlib import closing

import pytest
import rdzv_redis
from rdzv_testing.conformance import Waiting, eventually
from rdzv_testing.proxy import FaultProxy

from rdzv_core.errors import RendezvousConnectionError

from .calls import HASTY, LONG, admin, fails, hasty, said


@pytest.fixture
def no_verdicts(monkeypatch):
    """No connection counts as dead, however busy this machine is."""
    monkeypatch.setattr("rdzv_core.kit.patience._USUAL_TTL", 100 * LONG)


@pytest.fixture
def own_proxy(own_server):
    with FaultProxy(own_server.host, own_server.port) as proxy:
        yield proxy


def succeeds(call):
    eventually("the call succeeds", lambda: not said(call))


def test_timed_out_calls_share_one_pending_login(connect, own_server, own_proxy, no_verdicts):
    own_server.pause()
    backend = connect(own_proxy.endpoint)
    with hasty(backend):
        eventually("it is connected", lambda: "has not answered the login yet" in said(backend.count))
        for _ in range(3):
            fails(backend.count)
    own_server.resume()
    assert (backend.count(), own_proxy.connections) == (0, 1)


def test_a_late_answer_of_dns_is_used(connect, valkey, monkeypatch, no_verdicts):
    asked, may_answer = [], threading.Event()

    def look_up(host, *arguments, real=socket.getaddrinfo, **more):
        if host == "store.test" and more.get("flags"):
            raise socket.gaierror(socket.EAI_NONAME, "not an address")
        if host == "store.test":
            asked.append(host)
            may_answer.wait(LONG)
        return real(valkey.host, *arguments, **more)

    monkeypatch.setattr(socket, "getaddrinfo", look_up)
    backend = connect(f"store.test:{valkey.port}")
    with hasty(backend):
        eventually("it asks", lambda: "DNS has not answered yet" in said(backend.count))
        fails(backend.count)
    may_answer.set()
    assert (backend.count(), len(asked)) == (0, 1)


def test_a_node_sends_nothing_until_the_server_has_answered_a_late_call(connect, own_server, own_proxy, no_verdicts):
    backend = connect(own_proxy.endpoint)
    backend.publish("group", [b"first", b"second"], LONG)

    own_server.pause()
    with hasty(backend):
        fails(lambda: backend.page("group", 0))
        error = fails(lambda: backend.set_state(b"state"))
    assert "has not answered the last command" in str(error)
    assert not error.maybe_applied

    own_server.resume()
    assert backend.page("group", 1) == b"second"
    assert (backend.get_state(), own_proxy.connections) == (None, 1)


def test_calls_learn_to_wait_for_a_server_that_is_slower_than_their_timeout(connect, proxy, no_verdicts):
    backend = connect(proxy.endpoint)
    backend.count()
    proxy.delay = HASTY
    with hasty(backend):
        succeeds(backend.count)
    assert proxy.connections == 1


def test_client_reconnects_away_from_a_frozen_server(connect, own_server, own_proxy, valkey, no_verdicts):
    """First the connection is silent, and then a new login. By then the address leads to another server."""
    backend = connect(own_proxy.endpoint)
    backend.announce("n1", 1, b"", 6 * HASTY)

    own_server.pause()
    with hasty(backend):
        eventually("it logs in again", lambda: said(backend.count) and own_proxy.connections > 1)
        own_proxy.lead_to(valkey.host, valkey.port)
        succeeds(backend.count)

    own_server.resume()
    eventually("the logins that lost are closed", lambda: own_proxy.open_connections == 1)


def test_dropped_reply_does_not_mix_up_later_replies(connect, proxy):
    backend = connect(proxy.endpoint)
    backend.publish("group", [b"first", b"second"], LONG)
    backend._link.patience.ttl = 6 * HASTY
    proxy.drop_replies = True
    with hasty(backend):
        fails(lambda: backend.page("group", 0))
        eventually("it connects again", lambda: said(backend.count) and proxy.connections > 1)
    proxy.mend()
    proxy.cut()
    assert backend.page("group", 1) == b"second"


def test_client_reconnects_if_a_late_reply_never_ends(connect, proxy):
    backend = connect(proxy.endpoint)
    backend.set_state(b"x" * 100_000)
    backend._link.patience.ttl = 6 * HASTY
    proxy.drip = 0.005
    with hasty(backend):
        eventually("it connects again", lambda: said(backend.get_state) and proxy.connections > 1)


@pytest.fixture
def store(own_proxy, run_id):
    with closing(
        rdzv_redis.RedisStore(own_proxy.endpoint, run_id, timeout=LONG, options={"read_timeout": LONG})
    ) as made:
        made.add("sum", 1)
        yield made


@pytest.mark.needs_torch
def test_add_waits_for_a_server_that_holds_writes_also_if_another_thread_gives_up(store, own_server, own_proxy):
    admin(own_server, "CLIENT", "PAUSE", 1000 * int(LONG), "WRITE")
    store._link.patience.ttl = HASTY
    with hasty(store):
        adding = Waiting(lambda: store.add("sum", 1))
        eventually("it is held", lambda: admin(own_server, "INFO")["blocked_clients"])
        assert store.num_keys() == 1
        assert own_proxy.connections > 1
        admin(own_server, "CLIENT", "UNPAUSE")
        assert adding.result() == 2


@pytest.mark.needs_torch
def test_store_reads_a_slowly_arriving_value_to_its_end(no_verdicts, store, own_proxy):
    store.set("key", b"x" * 200)
    own_proxy.drip = HASTY / 50
    with hasty(store):
        assert store.get("key") == b"x" * 200
    assert own_proxy.connections == 1


@pytest.mark.needs_torch
def test_a_value_that_drips_does_not_hold_a_store_beyond_its_timeout(no_verdicts, store, own_proxy):
    store.set("key", b"x" * 100_000)
    store.set_timeout(2 * HASTY)
    own_proxy.drip = 0.01
    with hasty(store), pytest.raises(Exception, match="did not answer") as caught:
        Waiting(lambda: store.get("key")).result(within=LONG)
    assert isinstance(caught.value.__cause__, RendezvousConnectionError)
