"""Servers that are broken, or mean harm: no answer hangs, floods or crashes a node."""

from __future__ import annotations

import dataclasses
import socketserver
import threading
from contextlib import closing, suppress
from itertools import repeat

import pytest
import rdzv_redis
from hypothesis import given, settings
from hypothesis import strategies as st
from rdzv_testing.conformance import Waiting, eventually
from rdzv_testing.proxy import FaultProxy

from rdzv_core.errors import RendezvousConnectionError, RendezvousError
from tests.damage import damaged

LONG = 60.0
HELLO = b"-NOPROTO unsupported protocol version\r\n"


class Liar(socketserver.ThreadingTCPServer):
    """Gives the same answer to each command after HELLO, in pieces."""

    daemon_threads = True
    answer = (b"+OK\r\n",)
    sent = 0

    def __init__(self):
        super().__init__(("127.0.0.1", 0), self.talk)
        self.endpoint = "{}:{}".format(*self.server_address)

    def talk(self, connection, *_):
        with suppress(OSError):
            while command := connection.recv(65536):  # a command comes whole
                for piece in (HELLO,) if b"HELLO" in command else self.answer:
                    connection.sendall(piece)
                    self.sent += len(piece)


@pytest.fixture
def liar():
    with Liar() as server:
        threading.Thread(target=server.serve_forever, kwargs={"poll_interval": 0.01}, daemon=True).start()
        yield server
        server.shutdown()


def refused(call):
    """The text of the call's error, which comes within a minute."""
    with pytest.raises(RendezvousConnectionError) as caught:
        Waiting(call).result(within=LONG)
    return str(caught.value)


# --- answers that take too long


@pytest.mark.parametrize("connected", [True, False])
def test_a_call_to_a_server_that_answers_byte_by_byte_ends_in_time(connect, proxy, connected):
    backend = connect(proxy.endpoint)
    backend.set_state(b"x" * 1000)
    if not connected:
        proxy.cut()
        eventually("the node notices", lambda: not backend._link._connections.get().stream.is_usable())
    backend._link.target = dataclasses.replace(backend._link.target, read_timeout=0.2)
    proxy.drip = 0.02
    assert ("did not answer" if connected else "was not reached") in refused(backend.get_state)


def test_a_login_that_is_answered_byte_by_byte_ends_in_time(connect, proxy):
    backend = connect(f"redis://:wrong@{proxy.endpoint}", read_timeout=0.5)
    proxy.drip = 0.2
    assert "was not reached" in refused(backend.get_state)


def test_a_tls_handshake_byte_by_byte_ends_in_time(connect, guarded_redis, certificates, trainer):
    with FaultProxy(guarded_redis.host, guarded_redis.port) as proxy:
        backend = connect(f"rediss://{trainer}@{proxy.endpoint}", read_timeout=0.5, **certificates.options)
        proxy.drip = 0.1
        assert "was not reached" in refused(backend.get_state)


def test_messages_without_an_end_do_not_prolong_a_wait(connect, liar):
    backend = connect(liar.endpoint)
    channel = backend._keys.register.encode()
    messages = repeat(encode([b"message", channel, b"1.a"]) * 1000, 1_000_000)
    liar.answer = (encode([b"subscribe", channel, 1]), *messages)
    backend._register._subscription.open()
    liar.answer = (encode([b"1.a", b"state"]),)
    Waiting(lambda: backend.wait_state("1.a", 0.1)).result(within=LONG)


def test_a_scan_without_an_end_is_given_up(connect, liar, monkeypatch):
    monkeypatch.setattr("rdzv_redis.listing._LONGEST_SCAN", 0.1)
    liar.answer = (b"*2\r\n$1\r\n5\r\n*0\r\n",)
    assert "too many keys" in refused(connect(liar.endpoint).runs)


# --- answers that are too large


@pytest.mark.parametrize("begin", [b"$99999999999\r\n", b"*9\r\n$3000000\r\n", b"*9999999\r\n", b"+", b""], ids=repr)
def test_endless_reply_is_rejected_at_the_size_limit(connect, liar, begin, monkeypatch):
    largest = 2**22
    monkeypatch.setattr("rdzv_redis.loop.LARGEST_ANSWER", largest)
    liar.answer = (begin, *repeat(b"x" * 65536, 1000))
    said = refused(connect(liar.endpoint).get_state)
    assert "its answer is too large" in said or "not a Redis server" in said
    assert liar.sent < 8 * largest, "what the buffers of the system take is sent too"


# --- answers of another form

CALLS = {
    "get_state": (lambda b: b.get_state(), [b"1.a", b"state"]),
    "set_state": (lambda b: b.set_state(b"state"), [0, b"1.a", b"state"]),
    "a wait": (
        lambda b: b._register._subscription.open() and b._register._subscription.next(0.01),
        [b"subscribe", b"channel", 1],
    ),
    "keep_alive": (lambda b: b.keep_alive("n1", 1, LONG), [1, 1, b"5000", b"1.a"]),
    "roster": (lambda b: b.roster(), [b"3", b"100", b"", [b"n1", b"1 1 record"], [b"n2"], [b"n3"]]),
    "count": (lambda b: b.count(), 3),
    "page": (lambda b: b.page("group", 0), b"page"),
    "runs": (lambda b: b.runs(), [b"0", [b"rdzv:{run}:register"]]),
    "forget": (lambda b: b.forget(), []),
}
SIMPLE = st.none() | st.integers() | st.binary() | st.sampled_from([10**18, -(10**18), b"9" * 5000, b"-1", b"1.5"])
JUNK = st.recursive(SIMPLE, lambda inner: st.lists(inner, max_size=3))


def encode(value):
    if isinstance(value, list):
        return b"*%d\r\n" % len(value) + b"".join(map(encode, value))
    if isinstance(value, int):
        return b":%d\r\n" % value
    return b"$-1\r\n" if value is None else b"$%d\r\n%s\r\n" % (len(value), value)


@pytest.mark.fuzz
@pytest.mark.parametrize("name", CALLS)
def test_malformed_replies_raise_only_rendezvous_errors(connect, liar, name):
    call, valid = CALLS[name]
    backend = connect(liar.endpoint, read_timeout=0.1)

    @settings(max_examples=settings.default.max_examples // 10)  # some answers take until the timeout
    @given(damaged(valid, JUNK).map(encode) | st.binary().map(encode(valid).__add__) | st.binary(min_size=1))
    def check(answer):
        liar.answer = (answer,)
        with suppress(RendezvousError):
            call(backend)

    liar.answer = (encode(valid),)
    call(connect(liar.endpoint))  # on a busy machine, the short timeout is too short for a valid answer
    check()


def test_terminal_escapes_in_an_error_reply_are_replaced(connect, liar):
    liar.answer = (b"-ERR \x1b]0;title\x07\x1b[2J\r\n",)
    assert "?]0;title??[2J" in refused(connect(liar.endpoint).get_state)


def test_deeply_nested_reply_is_rejected(connect, liar):
    liar.answer = (b"*1\r\n" * 100_000,)
    assert "not a Redis server" in refused(connect(liar.endpoint).get_state)


@pytest.mark.parametrize(
    "call",
    [
        lambda b: b.count(),
        lambda b: b.withdraw("n1", 1, LONG),
        lambda b: b.publish("group", [b"page"], LONG),
        lambda b: b.remember(b"entry", LONG),
    ],
    ids=["count", "withdraw", "publish", "remember"],
)
def test_a_connection_whose_answers_are_out_of_step_is_closed(connect, proxy, call):
    """A proxy has dropped a command. If threads took turns on the connection, each would get the other's answers."""
    backend = connect(proxy.endpoint)
    backend.roster()
    stream = backend._link._connections.get().stream

    async def drop(_):
        del stream.connection.send_packed_command

    stream.connection.send_packed_command = drop
    dropped = Waiting(lambda: refused(lambda: call(backend)))
    eventually("its command is dropped", lambda: "send_packed_command" not in vars(stream.connection))
    next_call = Waiting(backend.roster)
    assert "has the wrong form" in dropped.result()
    assert not stream.is_usable()
    assert next_call.result().records == ()


@pytest.mark.needs_torch
@pytest.mark.parametrize(
    "call",
    [
        lambda s: s.set("key", "value"),
        lambda s: s.append("key", "value"),
        lambda s: s.queue_push("key", "value"),
        lambda s: s.delete_key("key"),
    ],
    ids=["set", "append", "queue_push", "delete_key"],
)
def test_a_write_of_a_store_must_be_answered_with_a_number(liar, run_id, call):
    from torch.distributed import DistNetworkError

    with closing(rdzv_redis.RedisStore(liar.endpoint, run_id, timeout=0, options={"read_timeout": LONG})) as store:
        liar.answer = (b":1\r\n",)
        call(store)
        stream = store._link._connections.get().stream
        liar.answer = (encode([b"value"]),)
        with pytest.raises(DistNetworkError, match="has the wrong form"):
            call(store)
        assert not stream.is_usable()
