"""Failures of network and server: the errors, their timing, and the recovery."""

from __future__ import annotations

import math
import select
import socket
import threading
import time
from contextlib import suppress
from unittest.mock import Mock

import pytest
import redis
from rdzv_redis import RedisServer, create_handler, login
from rdzv_redis.link import Link
from rdzv_redis.loop import LOOP
from rdzv_redis.refusals import Refusal
from rdzv_redis.stream import Stream
from rdzv_testing.conformance import Waiting, eventually, together
from rdzv_testing.proxy import FaultProxy

from rdzv_core.api import RendezvousParameters
from rdzv_core.errors import RendezvousConnectionError, RendezvousStateError

from .calls import HASTY, LONG, admin, fails, hasty, said

SECRET = "s3cret-w0rd"


@pytest.fixture
def one_try(monkeypatch):
    """Calls fail without a retry, because the pause before it would be too long."""
    monkeypatch.setattr("rdzv_redis.link.Backoff.next", lambda _: math.inf)


# --- lost answers


def test_write_with_a_lost_reply_succeeds_and_is_applied_once(connect, proxy):
    backend = connect(proxy.endpoint)
    token = backend.set_state(b"before")[1]
    proxy.lose_replies(1)
    state, new, did = backend.set_state(b"after", token)
    assert (state, did) == (b"after", True)
    assert new.startswith("2."), "it was written more than once"


def test_overwritten_write_with_a_lost_reply_raises_maybe_applied(connect, proxy, valkey, monkeypatch):
    backend, other = connect(proxy.endpoint), connect(valkey.endpoint)
    token = backend.set_state(b"before")[1]
    proxy.lose_replies(1)
    plain = Link._try

    def overtaken(link, attempt, *rest):
        try:
            return plain(link, attempt, *rest)
        except Exception:
            if link is backend._link:
                state, mine, _ = other.set_state(b"", None)
                assert state == b"mine", "the lost write was not applied"
                other.set_state(b"theirs", mine)
            raise

    monkeypatch.setattr(Link, "_try", overtaken)
    error = fails(lambda: backend.set_state(b"mine", token))
    assert error.maybe_applied
    assert "read again" in str(error)


@pytest.mark.parametrize(
    ("call", "may_have_run"),
    [
        (lambda b: b.set_state(b"state"), True),
        (lambda b: b.announce("n1", 1, b"", LONG), True),
        (lambda b: b.keep_alive("n1", 1, LONG), True),
        (lambda b: b.withdraw("n1", 1, LONG), True),
        (lambda b: b.publish("g", [b"p"], LONG), True),
        (lambda b: b.forget(), True),
        (lambda b: b.get_state(), False),
        (lambda b: b.page("g", 0), False),
        (lambda b: b.roster(), False),
    ],
    ids=["set_state", "announce", "keep_alive", "withdraw", "publish", "forget", "get_state", "page", "roster"],
)
def test_calls_fail_while_replies_are_dropped_and_recover_afterwards(connect, proxy, call, may_have_run):
    backend = connect(proxy.endpoint)
    backend.wait_state(None, 0.0)
    proxy.drop_replies = True
    with hasty(backend):
        error = fails(lambda: call(backend))
    assert error.maybe_applied == may_have_run
    proxy.mend()
    proxy.cut()
    call(backend)


def test_conflicting_write_returns_the_current_state_also_with_wait_replicas(connect, own_server):
    admin(own_server, "CONFIG", "SET", "repl-diskless-sync-delay", 0)
    follow = ["--replicaof", own_server.host, str(own_server.port)]
    with RedisServer(binary=own_server.binary, arguments=follow):
        written = connect(own_server.endpoint).set_state(b"first")
        assert connect(own_server.endpoint, wait_replicas=1).set_state(b"second") == (*written[:2], False)


def test_unsent_write_is_not_reported_as_maybe_applied(connect, own_server, one_try):
    backend = connect(own_server.endpoint)
    backend.get_state()
    own_server.kill()
    error = fails(lambda: backend.set_state(b"state"))
    assert not error.maybe_applied
    assert "was not reached" in str(error)


def test_call_retries_through_a_short_outage(connect, proxy):
    backend = connect(proxy.endpoint)
    backend.get_state()
    proxy.refuse = True
    proxy.cut()
    call = Waiting(lambda: backend.announce("n1", 1, b"", LONG))
    eventually("it has tried again", lambda: proxy.connections > 3)
    proxy.mend()
    assert call.result().known


@pytest.mark.parametrize("answer", ["NOAUTH Authentication required.", "MOVED 3999 127.0.0.1:6381"])
def test_single_error_reply_is_retried_after_a_pause(backend, monkeypatch, answer):
    pause = 0.1

    def refuse(*_):
        raise Refusal(answer)

    backend.get_state()
    monkeypatch.setattr(backend._link._connections.get().stream, "ask", refuse)  # the retry has a new connection
    monkeypatch.setattr("rdzv_redis.link.Backoff.next", lambda _: pause)
    began = time.monotonic()
    assert backend.get_state() is None
    assert time.monotonic() - began >= pause


def test_a_connection_that_went_stale_is_not_used(connect, proxy):
    backend = connect(proxy.endpoint)
    backend.get_state()
    proxy.cut()
    eventually("the cut has arrived", lambda: not backend._link._connections.get().stream.is_usable())
    _, attempt = backend._link.run("try", "forget", backend._keys.every, (), read=list)
    assert not attempt.may_have_run


def test_a_connection_that_a_firewall_has_forgotten_is_replaced(connect, proxy):
    backend = connect(proxy.endpoint)
    together([backend.get_state] * 3)
    proxy.forget()
    stream, backend._link.patience.ttl = backend._link._connections.get().stream, HASTY
    with hasty(backend):
        while stream.is_usable():
            said(backend.get_state)
    assert backend.get_state() is None


# --- waits


def test_a_wait_whose_connection_broke_says_so_and_the_next_one_reads_again(connect, proxy, valkey):
    backend, other = connect(proxy.endpoint), connect(valkey.endpoint)
    token = other.set_state(b"before")[1]
    assert backend.wait_state(token, 0.0) is None  # it listens from now on
    waiting = Waiting(lambda: backend.wait_state(token, LONG))
    proxy.cut()
    with pytest.raises(RendezvousConnectionError, match="listen"):
        waiting.result()
    written = other.set_state(b"while nobody listened", token)
    assert backend.wait_state(token, LONG) == written[:2]


def test_wait_with_zero_timeout_returns_a_pending_update(backend, connect, valkey):
    assert backend.wait_state(None, 0.0) is None  # it listens from now on
    connect(valkey.endpoint).set_state(b"state")
    eventually("a wait returns the write", lambda: backend.wait_state(None, 0.0))


def test_a_wait_that_is_closed_while_it_subscribes_ends_without_an_error(backend, monkeypatch):
    subscribe = Stream.subscribe
    monkeypatch.setattr(Stream, "subscribe", lambda *arguments: backend.close() or subscribe(*arguments))
    assert backend.wait_state(None, LONG) is None


def test_a_wait_that_is_closed_while_it_polls_ends_without_an_error(connect, own_server, monkeypatch):
    admin(own_server, "ACL", "SETUSER", "default", "-subscribe")
    backend = connect(own_server.endpoint)
    monkeypatch.setattr(Link, "pause", lambda _, seconds: seconds and backend.close())
    assert backend.wait_state(None, LONG) is None


def test_a_roster_wait_whose_connection_broke_says_so_and_the_next_one_reads_again(connect, proxy, valkey):
    backend, other = connect(proxy.endpoint), connect(valkey.endpoint)
    other.announce("n1", 1, b"", LONG)
    seen = backend.roster()
    assert backend.roster(seen.version, 0.001) is None  # it listens from now on
    waiting = Waiting(lambda: backend.roster(seen.version, LONG))
    proxy.cut()
    with pytest.raises(RendezvousConnectionError, match="listen"):
        waiting.result()
    other.announce("n2", 1, b"while nobody listened", LONG)
    assert len(backend.roster(seen.version, LONG).onto(seen).records) == 2


def test_the_keep_alive_shows_what_a_wait_on_a_dead_connection_missed(connect, proxy, valkey):
    backend, other = connect(proxy.endpoint), connect(valkey.endpoint)
    backend.announce("n1", 1, b"", LONG)
    token = other.set_state(b"before")[1]
    assert backend.wait_state(token, 0.0) is None  # it listens from now on

    proxy.half_open()
    waiting = Waiting(lambda: backend.wait_state(token, LONG))
    new = other.set_state(b"after", token)[1]

    stream, backend._link.patience.ttl = backend._link._connections.get().stream, HASTY
    with hasty(backend):
        while stream.is_usable():
            fails(lambda: backend.keep_alive("n1", 1, LONG))
    with pytest.raises(RendezvousConnectionError, match="listen"):
        waiting.result()

    proxy.mend()
    proxy.cut()
    assert backend.keep_alive("n1", 1, LONG).token == new
    assert backend.get_state()[1] == new


def test_timely_reply_is_accepted_although_the_reader_thread_is_late(connect, own_server, monkeypatch):
    monkeypatch.setattr("rdzv_redis.loop._LONGEST_CATCH_UP", LONG)
    backend, busy, free = connect(own_server.endpoint), threading.Event(), threading.Event()
    backend.get_state()
    stream = backend._link._connections.get().stream

    request = stream._queue(["BLPOP", "list", 0])
    LOOP.get().call_soon_threadsafe(stream._has_work.set)
    eventually("it is sent", lambda: admin(own_server, "INFO")["blocked_clients"])

    # Block the reader thread while the reply arrives.
    LOOP.get().call_soon_threadsafe(lambda: busy.set() or free.wait(LONG))
    assert busy.wait(LONG)
    admin(own_server, "RPUSH", "list", "answer")
    call = Waiting(lambda: stream._send_and_wait(request, time.monotonic()))
    admin(own_server, "PING")
    has_waited = call.blocks()
    free.set()

    assert has_waited
    assert call.result() == [b"list", b"answer"]


def test_a_write_that_finds_its_connection_reset_is_sent_on_a_new_one(connect, proxy):
    backend, busy, free = connect(proxy.endpoint), threading.Event(), threading.Event()
    backend.count()
    stream = backend._link._connections.get().stream

    # Block the event loop, so that it cannot notice the reset before the write is queued.
    LOOP.get().call_soon_threadsafe(lambda: busy.set() or free.wait(LONG))
    assert busy.wait(LONG)
    proxy.cut()
    assert select.select([stream.tap.transport.get_extra_info("socket")], [], [], LONG)[0]

    call = Waiting(lambda: backend.remember(b"once", LONG))
    eventually("it is queued", lambda: stream._unsent)
    free.set()
    call.result()

    assert backend.history() == (b"once",)


# --- the server


def test_calls_and_waits_survive_a_server_pause(connect, own_server):
    backend = connect(own_server.endpoint)
    assert backend.announce("n1", 1, b"", LONG).known
    token = backend.set_state(b"before")[1]
    assert backend.wait_state(token, 0.0) is None  # it listens from now on
    waiting = Waiting(lambda: backend.wait_state(token, LONG))

    own_server.pause()
    call = Waiting(lambda: backend.keep_alive("n1", 1, LONG))
    assert call.blocks()
    assert waiting.blocks(), "a pause is no lost connection"

    own_server.resume()
    assert call.result().known
    written = backend.set_state(b"after", token)
    assert waiting.result() == written[:2]


def test_node_can_rejoin_after_the_server_restarts_empty(connect, own_server):
    backend = connect(own_server.endpoint)
    backend.announce("n1", 1, b"", LONG)
    token = backend.set_state(b"before")[1]
    seen = backend.roster()
    assert backend.wait_state(token, 0.0) is None  # it listens from now on
    waiting = Waiting(lambda: backend.wait_state(token, LONG))

    own_server.kill()
    with pytest.raises(RendezvousConnectionError):
        waiting.result()

    own_server.start()
    answer = backend.keep_alive("n1", 1, LONG)
    assert (answer.known, answer.leads, answer.token) == (False, False, None)
    assert backend.wait_state(token, LONG) is None
    assert backend.set_state(b"stale", token) is None

    assert backend.announce("n1", 2, b"", LONG).leads
    again = backend.roster(seen.version)
    assert (again.base, [e.node_id for e in again.records]) == (None, ["n1"])


def test_unreachable_server_error_names_the_endpoint(connect, own_server, one_try):
    own_server.kill()
    backend = connect(own_server.endpoint)
    error = fails(backend.get_state)
    assert f"Redis at {own_server.endpoint} was not reached" in str(error)
    assert isinstance(error.__cause__, ConnectionRefusedError)


# --- a server that refuses


@pytest.mark.parametrize(
    ("endpoint", "words"),
    [
        (f"redis://:{SECRET}@{{}}", "user name or password is wrong"),
        (f"redis://ann:{SECRET}@{{}}", "user name or password is wrong"),
        ("redis://{}", "requires a password"),
        ("redis://:right@{}/99", "no database with this number"),
    ],
)
def test_a_wrong_password_fails_at_once_and_is_not_shown(connect, own_server, endpoint, words):
    admin(own_server, "CONFIG", "SET", "requirepass", "right")
    backend = connect(endpoint.format(own_server.endpoint))
    error = fails(backend.get_state)
    assert words in str(error)
    assert error.permanent
    assert SECRET not in str(error)
    assert "right@" not in str(error)
    with pytest.raises(RendezvousConnectionError, match=words):
        backend.wait_state(None, 1.0)


@pytest.mark.timeout(60)  # less than close_timeout
def test_a_wrong_password_ends_join_and_shutdown_at_once(own_server, run_id):
    """And not after the join timeout, which is 15 minutes under torchrun."""
    admin(own_server, "CONFIG", "SET", "requirepass", "right")
    endpoint = f"redis://:{SECRET}@{own_server.endpoint}"
    handler = create_handler(
        RendezvousParameters("redis", endpoint, run_id, 1, 1, "127.0.0.1", join_timeout=600, close_timeout=300)
    )
    error = fails(handler.next_rendezvous)
    assert "user name or password is wrong" in error.message
    assert SECRET not in str(error)
    handler.shutdown()


def test_error_explains_that_the_server_expects_no_password(connect, own_server):
    admin(own_server, "CONFIG", "SET", "requirepass", "")
    backend = connect(f"redis://:{SECRET}@{own_server.endpoint}")
    assert "the server has none" in str(fails(backend.get_state))


def test_missing_key_permission_is_a_permanent_error_with_the_acl_rule(connect, own_server):
    admin(own_server, "ACL", "SETUSER", "ann", "on", f">{SECRET}", "~other:*", "+@all")
    backend = connect(f"redis://ann:{SECRET}@{own_server.endpoint}")
    for call in (backend.get_state, lambda: backend.set_state(b"x"), lambda: backend.announce("n", 1, b"", 1.0)):
        error = fails(call)
        assert error.permanent
        assert "'~rdzv:{*', '&rdzv:{*'" in str(error)


def test_server_out_of_memory_is_a_temporary_error(connect, own_server):
    backend = connect(own_server.endpoint)
    admin(own_server, "CONFIG", "SET", "maxmemory", "1", "maxmemory-policy", "noeviction")
    error = fails(lambda: backend.set_state(b"x"))
    assert "out of memory" in str(error)
    assert not error.permanent, "somebody may make room"


def test_a_replica_is_refused_with_advice(connect, own_server, one_try):
    admin(own_server, "REPLICAOF", "127.0.0.1", "1")
    backend = connect(own_server.endpoint)
    assert "Point the endpoint at the primary" in str(fails(lambda: backend.set_state(b"x")))


def test_connections_to_a_demoted_primary_are_closed(connect, own_server, valkey):
    """Its connections stay open, although the endpoint's name leads to another server now."""
    with FaultProxy(own_server.host, own_server.port) as proxy:
        backend = connect(proxy.endpoint)
        assert backend.announce("n1", 1, b"", LONG).known
        admin(own_server, "REPLICAOF", "127.0.0.1", "1")
        proxy.lead_to(valkey.host, valkey.port)
        assert backend.announce("n1", 2, b"", LONG).known
        assert connect(valkey.endpoint).roster().records
        eventually("none that leads to the old one is kept", lambda: proxy.open_connections == 1)


def test_connection_limit_error_suggests_raising_maxclients(connect, own_server, one_try):
    admin(own_server, "CONFIG", "SET", "maxclients", "1")
    with redis.Redis(host=own_server.host, port=own_server.port) as client:
        client.ping()
        backend = connect(own_server.endpoint)
        assert "Raise maxclients" in str(fails(backend.get_state))


def test_calls_wait_while_a_script_blocks_the_server(connect, own_server, monkeypatch):
    admin(own_server, "CONFIG", "SET", "busy-reply-threshold", "10")
    backend = connect(own_server.endpoint)
    with redis.Redis(host=own_server.host, port=own_server.port, socket_timeout=LONG) as client:
        hold = Waiting(lambda: client.eval("while true do end", 0))
        with monkeypatch.context() as one_try:
            one_try.setattr("rdzv_redis.link.Backoff.next", lambda _: math.inf)
            eventually(
                "the error names the script", lambda: "a long script blocks the server" in said(backend.get_state)
            )

        call = Waiting(backend.get_state)
        assert call.blocks()

        admin(own_server, "SCRIPT", "KILL")
        assert call.result() is None
        with pytest.raises(redis.ResponseError):
            hold.result()


@pytest.mark.parametrize(
    ("database", "options", "most"),
    [("", {}, 1), ("", {"redis_protocol": 2}, 2), ("/1", {}, 2)],
    ids=["login works", "RESP2", "database"],
)
def test_call_to_a_busy_server_opens_few_connections(connect, own_server, monkeypatch, database, options, most):
    backend = connect(f"redis://{own_server.endpoint}{database}", read_timeout=1, **options)
    eventually("the client has connected", lambda: not said(backend.get_state))
    admin(own_server, "CONFIG", "SET", "busy-reply-threshold", "10")
    dialled = Mock(wraps=login.dial)
    monkeypatch.setattr(login, "dial", dialled)

    with socket.create_connection((own_server.host, own_server.port)) as script:
        script.sendall(b'EVAL "while true do end" 0\r\n')
        try:
            # A call that gives up leaves its connection, because another server may have become the primary.
            eventually("a call reconnects", lambda: said(backend.get_state) and dialled.called)
            dialled.reset_mock()
            assert said(backend.get_state)
            assert dialled.call_count <= most
        finally:
            eventually("the script is killed", lambda: kill_script(own_server))


def kill_script(server) -> bool:
    with suppress(redis.ResponseError):  # it has not begun yet
        return admin(server, "SCRIPT", "KILL")
    return False


def test_a_key_of_the_wrong_type_is_a_state_error(connect, valkey, raw, run_id):
    backend = connect(valkey.endpoint)
    raw.set(f"rdzv:{{{run_id}}}:nodes", "mine", ex=60)
    with pytest.raises(RendezvousStateError, match="wrong type"):
        backend.announce("n1", 1, b"", LONG)


def test_an_unknown_error_of_the_server_is_not_permanent(backend):
    """It may come from a proxy. A running job treats it as an outage."""
    error = fails(lambda: backend._link.command("misuse", "HGET", "one argument only"))
    assert "refused to misuse: the error is not a known one" in str(error)
    assert "wrong number of arguments" in str(error)
    assert not error.permanent


def test_a_server_that_does_not_know_a_command_is_refused_with_advice(backend):
    error = fails(lambda: backend._link.command("ask", "NOSUCHCOMMAND"))
    assert "the server does not know the command" in str(error)
    assert error.permanent


@pytest.mark.parametrize("said", [b"HTTP/1.1 400 Bad Request\r\n\r\n", b"<!DOCTYPE HTML>\n<html>\n", b"login: "])
def test_non_redis_server_is_a_permanent_error(connect, said):
    with socket.create_server(("127.0.0.1", 0)) as listener:

        def answer_as_a_web_server() -> None:
            client, _ = listener.accept()
            with client:
                client.recv(1024)
                client.sendall(said)

        answering = Waiting(answer_as_a_web_server)
        backend = connect(f"127.0.0.1:{listener.getsockname()[1]}")
        error = fails(backend.get_state)
        answering.result()
    assert "not a Redis server" in str(error)
    assert f"It said: {said!r}" in str(error)
    assert error.permanent


@pytest.mark.parametrize(
    "call",
    [lambda b: b.get_state(), lambda b: b.announce("n1", 1, b"record", LONG), lambda b: b.set_state(b"x" * 100_000)],
    ids=["of few words", "of many words", "of a long word"],
)
def test_a_missing_password_fails_at_once(connect, valkey, call):
    """A server refuses long commands before a login with a different error."""
    with RedisServer(binary=valkey.binary, password=SECRET) as server:
        backend = connect(f"{server.host}:{server.port}")
        error = fails(lambda: call(backend))
    assert "requires a password. Set RDZV_REDIS_PASSWORD" in str(error)
    assert error.permanent


def test_wrong_argument_type_raises_type_error(backend):
    with pytest.raises(TypeError):
        backend.announce("n1", 1, "text is no record", LONG)


@pytest.mark.parametrize(
    "answer",
    ["LOADING Redis is loading the dataset", "ERR max number of clients reached", "NOAUTH Authentication required."],
)
def test_refused_call_is_not_reported_as_maybe_applied(connect, valkey, monkeypatch, answer, one_try):
    backend = connect(valkey.endpoint)

    def refuse(*_):
        raise Refusal(answer)

    backend.wait_state(None, 0.0)
    monkeypatch.setattr(Stream, "ask", refuse)
    error = fails(lambda: backend.announce("n1", 1, b"", LONG))
    assert not error.maybe_applied
    assert "refused to announce a node" in str(error)


# --- TLS


def test_without_a_certificate_access_is_denied(connect, guarded_redis, certificates, trainer, one_try):
    endpoint = f"rediss://{trainer}@{guarded_redis.host}:{guarded_redis.port}"
    backend = connect(endpoint, ssl_ca_certs=str(certificates.ca))
    assert "trainer:***@" in str(fails(backend.get_state))


def test_untrusted_server_certificate_is_a_permanent_error(connect, guarded_redis, trainer):
    backend = connect(f"rediss://{trainer}@{guarded_redis.host}:{guarded_redis.port}")
    error = fails(backend.get_state)
    assert "its certificate is not accepted" in str(error)
    assert "check the options ssl_ca_certs" in str(error)
    assert error.permanent
