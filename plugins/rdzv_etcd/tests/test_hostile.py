"""Servers that are broken, or mean harm: no answer hangs, floods or crashes a node."""

from __future__ import annotations

import http.client
import http.server
import json
import threading
from contextlib import closing, suppress
from itertools import repeat

import pytest
from hypothesis import given
from hypothesis import strategies as st
from rdzv_etcd import EtcdRendezvousBackend, EtcdV3RendezvousBackend
from rdzv_etcd.target import target_of
from rdzv_etcd.v2.library import clients_of
from rdzv_testing.conformance import Waiting
from rdzv_testing.proxy import FaultProxy

from rdzv_core.errors import RendezvousConnectionError, RendezvousError
from rdzv_core.kit.dialling import LARGEST_ANSWER
from tests.damage import damaged

LONG = 60.0


class Liar(http.server.ThreadingHTTPServer):
    """Gives one answer after the other, each in pieces, and then the last one again. Or asks a real server for them."""

    daemon_threads = True

    def __init__(self):
        super().__init__(("127.0.0.1", 0), Lie)
        self.endpoint = f"127.0.0.1:{self.server_port}"
        self.answers = []
        self.sent = 0
        self.real = None
        self.heard = []


class Lie(http.server.BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"

    def do_POST(self):
        server = self.server
        body = self.rfile.read(int(self.headers["Content-Length"] or 0))
        if server.real is not None:
            server.heard.append(self.ask(server.real, body))
            server.answers = [answer_of(*server.heard[-1])]
        answer = server.answers.pop(0) if len(server.answers) > 1 else server.answers[0]
        with suppress(OSError):
            for piece in answer:
                self.wfile.write(piece)
                server.sent += len(piece)

    def ask(self, real, body):
        connection = http.client.HTTPConnection(real.host, real.port, timeout=LONG)
        connection.request(self.command, self.path, body, dict(self.headers))
        response = connection.getresponse()
        status, body = response.status, response.read()
        connection.close()
        return status, json.loads(body)

    do_GET = do_PUT = do_DELETE = do_POST

    def log_message(self, *_):
        pass


@pytest.fixture
def liar():
    with Liar() as server:
        threading.Thread(target=server.serve_forever, kwargs={"poll_interval": 0.01}, daemon=True).start()
        yield server
        server.shutdown()


@pytest.fixture(params=["v3", "v2"])
def opened(request):
    """Create backends of both APIs, and close them at the end."""
    made = []

    def by(endpoint, **options):
        if request.param == "v3":
            made.append(EtcdV3RendezvousBackend.connect(endpoint, "run", options))
        else:
            made.append(EtcdRendezvousBackend(clients_of(target_of(endpoint, options, {}).cluster), "run", "x"))
        return made[-1]

    yield by
    for backend in made:
        backend.close()


def refused(call):
    """The text of the call's error, which comes within a minute."""
    with pytest.raises(RendezvousConnectionError) as caught:
        Waiting(call).result(within=LONG)
    return str(caught.value)


# --- answers that take too long


def test_a_call_to_a_server_that_answers_byte_by_byte_ends_in_time(opened, etcd35):
    with FaultProxy(etcd35.host, etcd35.port) as proxy:
        backend = opened(proxy.endpoint, read_timeout=0.5)
        proxy.drip = 0.4
        assert "no answer in time" in refused(backend.get_state)


def test_a_tls_handshake_byte_by_byte_ends_in_time(opened, tls_etcd, certificates):
    with FaultProxy(tls_etcd.host, tls_etcd.port) as proxy:
        backend = opened(f"https://{proxy.endpoint}", read_timeout=0.5, **certificates.options)
        proxy.drip = 0.1
        assert "no answer in time" in refused(backend.get_state)


# --- answers that are too large

HEAD = b"HTTP/1.1 %d Status\r\nX-Etcd-Index: 7\r\nContent-Length: %d\r\n\r\n"


def answer_of(status, value):
    body = json.dumps(value).encode()
    return (HEAD % (status, len(body)), body)


@pytest.mark.parametrize("begin", [HEAD % (200, 10**12), b"HTTP/1.1 200 OK\r\n\r\n", b"HTTP/1.1 200 OK\r\n", b""])
def test_endless_reply_is_rejected_at_the_size_limit(opened, liar, begin, one_try):
    liar.answers = [(begin, *repeat(b"x" * 65536, 10 * LARGEST_ANSWER // 65536))]
    refused(opened(liar.endpoint, read_timeout=5).get_state)
    assert liar.sent < 2 * LARGEST_ANSWER


# --- answers of another form

CALLS = {
    "get_state": lambda b: b.get_state(),
    "set_state": lambda b: b.set_state(b"state"),
    "announce": lambda b: b.announce("n1", 1, b"record", 9.0),
    "keep_alive": lambda b: b.keep_alive("n1", 1, 9.0, keep=99.0, group="group"),
    "roster": lambda b: b.roster(),
    "publish": lambda b: b.publish("group", [b"page"], 9.0),
    "page": lambda b: b.page("group", 0),
    "count": lambda b: b.count(),
    "runs": lambda b: b.runs(),
    "withdraw": lambda b: b.withdraw("n1", 1, 9.0, keep=9.0),
    "forget": lambda b: b.forget(),
}
SIMPLE = st.none() | st.booleans() | st.integers() | st.floats() | st.text() | st.sampled_from(["7", "-1", "9" * 4000])
JUNK = st.recursive(SIMPLE, lambda inner: st.lists(inner, max_size=3) | st.dictionaries(st.text(), inner, max_size=3))


@pytest.mark.fuzz
def test_malformed_replies_raise_only_rendezvous_errors(opened, liar, etcd35, one_try):
    liar.real = etcd35
    real, heard = opened(liar.endpoint), {}
    for name, call in CALLS.items():
        liar.heard = []
        call(real)
        if liar.heard:  # the v2 API does not list runs
            heard[name] = liar.heard
    liar.real = None

    @given(st.data())
    def check(data):
        name = data.draw(st.sampled_from(list(heard)))
        answers = list(heard[name])
        which = data.draw(st.integers(0, len(answers) - 1))
        status, body = answers[which]
        answers[which] = data.draw(st.sampled_from([status, 200, 400])), data.draw(damaged(body, JUNK))
        liar.answers = [answer_of(*answer) for answer in answers]
        backend = opened(liar.endpoint, read_timeout=1)
        with closing(backend), suppress(RendezvousError):
            CALLS[name](backend)

    check()


@pytest.mark.parametrize("call", ["announce", "withdraw"])
@pytest.mark.parametrize(
    "refusal",
    [
        {"code": 5, "message": "etcdserver: requested lease not found", "errorCode": 101},
        {"code": 9, "message": "etcdserver: lease already exists", "errorCode": 105},
    ],
    ids=["no lease", "a lease"],
)
def test_a_server_that_always_refuses_is_given_up(opened, liar, call, refusal):
    """Each of these refusals is answered by another try."""
    node = {"key": "/n1", "value": "+ 0 ", "modifiedIndex": 1, "createdIndex": 1}
    liar.answers = [answer_of(200, {"action": "get", "node": node}), answer_of(412, refusal)] * 500
    refused(lambda: CALLS[call](opened(liar.endpoint, read_timeout=60)))


def test_the_greeting_of_a_grpc_server_is_recognized(opened, liar):
    settings_frame = b"\0\0\x06\x04\0\0\0\0\0" + b"\0\x05\0\0\x40\0"
    liar.answers = [(settings_frame, b"\r\n\r\n")]
    assert "gRPC only" in refused(opened(liar.endpoint, read_timeout=10).get_state)


def test_deeply_nested_reply_is_rejected(opened, liar, one_try):
    liar.answers = [(HEAD % (200, 200_000), b"[" * 200_000)]
    refused(opened(liar.endpoint).get_state)
