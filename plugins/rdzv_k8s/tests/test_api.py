"""Answers that a healthy API server does not give, from a server that follows a script."""

from __future__ import annotations

import json
import threading
import time
from contextlib import closing, suppress
from http.server import BaseHTTPRequestHandler, HTTPServer

import pytest
from rdzv_k8s import create_handler
from rdzv_k8s.api import Api
from rdzv_k8s.backend import K8sRendezvousBackend
from rdzv_k8s.lookout import Lookout
from rdzv_k8s.pod import Identity
from rdzv_k8s.target import find_target

from rdzv_core import RendezvousConnectionError, RendezvousParameters
from rdzv_core.kit.tls import client_context

MISSING = b'HTTP/1.0 404 Not Found\r\n\r\n{"kind": "Status", "message": "not found"}'
EMPTY = b'HTTP/1.0 200 OK\r\n\r\n{"metadata": {"resourceVersion": "1"}, "items": []}'
CONFLICT = b'HTTP/1.0 409 Conflict\r\n\r\n{"kind": "Status", "message": "exists"}'
FAILED_TEST = b'HTTP/1.0 422 No\r\n\r\n{"kind": "Status", "message": "rejected"}'
UNAUTHORIZED = b'HTTP/1.0 401 No\r\n\r\n{"kind": "Status", "message": "Unauthorized"}'
FORBIDDEN = b'HTTP/1.0 403 No\r\n\r\n{"kind": "Status", "message": "the user cannot get resource leases"}'
RUN = b'{"metadata": {"name": "%s", "resourceVersion": "2", "annotations": {"ttl": "900", "token": "t"}}}'


class Scripted(BaseHTTPRequestHandler):
    def do_GET(self):
        self.rfile.read(int(self.headers["Content-Length"]))
        self.server.path = self.path
        self.server.asked_at.append(time.monotonic())
        self.wfile.write(
            self.server.answers.pop(0).replace(b"%s", self.path.rpartition("%3D")[2].partition("&")[0].encode())
        )

    do_PATCH = do_POST = do_DELETE = do_GET


@pytest.fixture
def script():
    with HTTPServer(("127.0.0.1", 0), Scripted) as http:
        http.asked_at = []
        threading.Thread(target=http.serve_forever, args=(0.01,), daemon=True).start()
        yield http
        http.shutdown()


@pytest.fixture
def backend(script, tmp_path):
    target = find_target(f"http://127.0.0.1:{script.server_port}/space", str(tmp_path), {})
    with closing(K8sRendezvousBackend(Api(target, 20), "run", Identity())) as backend:
        yield backend


def test_too_many_requests_are_repeated_after_the_pause(script, backend):
    script.answers = [b"HTTP/1.0 429 Too Many\r\nRetry-After: 1\r\n\r\n", MISSING]
    assert backend.get_state() is None
    assert script.asked_at[1] - script.asked_at[0] >= 1


def test_nothing_is_sent_during_a_long_pause(script, backend):
    script.answers = [b"HTTP/1.0 429 Too Many\r\nRetry-After: 60\r\n\r\n"]
    for _ in range(2):
        with pytest.raises(RendezvousConnectionError, match="is overloaded") as caught:
            backend.set_state(b"", "token")
        assert (caught.value.maybe_applied, caught.value.permanent) == (False, False)
    assert len(script.asked_at) == 1


def test_a_watch_that_is_too_old_starts_with_a_new_list(script, backend):
    too_old = b'HTTP/1.0 200 OK\r\n\r\n{"type": "ERROR", "object": {"metadata": {}, "code": 410}}\n'
    script.answers = [EMPTY, too_old, EMPTY.replace(b'"1"', b'"2"').replace(b"[]", b"[" + RUN + b"]"), too_old]
    assert backend.wait_state(None, 60) == (b"", "t")


@pytest.mark.parametrize(
    ("answer", "text", "maybe_applied"),
    [
        (b"", "closed the connection", True),
        (b"-ERR unknown command\r\n\r\n", "not HTTP", True),
        (b"HTTP/1.0 200 OK\r\nContent-Length: 9\r\n\r\n{", "closed the connection", True),
        (b"HTTP/1.0 200 OK\r\n\r\n<html>", "not answer as Kubernetes", True),
        (b"HTTP/1.0 404 Not Found\r\n\r\n<html>", "check the endpoint", False),
        (b'HTTP/1.0 500 Oh\r\n\r\n{"kind": "Status", "message": "etcd is away"}', "etcd is away", True),
        (b'HTTP/1.0 422 No\r\n\r\n{"kind": "Status", "message": "long", "details": {"causes": [1]}}', "long", False),
    ],
)
def test_a_bad_answer_is_a_connection_error(script, backend, answer, text, maybe_applied):
    script.answers = [answer]
    with pytest.raises(RendezvousConnectionError, match=text) as caught:
        backend.set_state(b"", "token")
    assert caught.value.maybe_applied == maybe_applied


def test_tls_to_a_plain_port_is_not_retried(script, backend, monkeypatch):
    monkeypatch.setattr(Scripted, "handle", lambda self: (self.request.recv(65536), self.wfile.write(MISSING)))
    monkeypatch.setattr(type(backend.api.target.credentials), "tls", lambda _: client_context())
    with pytest.raises(RendezvousConnectionError, match="does not speak TLS") as caught:
        backend.get_state()
    assert caught.value.permanent


@pytest.mark.parametrize("watch", [b"HTTP/1.0 200 OK\r\n\r\n", b"HTTP/1.0 500 Oh\r\n\r\n"], ids=["ends", "is refused"])
@pytest.mark.parametrize("watcher", ["run", "pod"])
def test_the_pause_between_failed_watches_grows(script, backend, monkeypatch, watch, watcher):
    script.answers, pauses, closed = [EMPTY, watch] * 5, [], backend.api.closed

    def pause(seconds):
        pauses.append(seconds)
        if not script.answers:
            closed.set()
        return closed.is_set()

    monkeypatch.setattr(closed, "wait", pause)
    monkeypatch.setattr("rdzv_k8s.mirror.monotonic", lambda: 1000.0)
    if watcher == "pod":
        Lookout(backend.api, "/pods", "name", print).run()
    while not closed.is_set():
        with suppress(RendezvousConnectionError):
            backend.wait_state(None, 600)
    assert pauses[-1] >= 4 * pauses[1] > 0


def test_the_server_of_a_kubeconfig_may_have_a_path(script, tmp_path):
    parts = {"cluster": {"server": f"http://127.0.0.1:{script.server_port}/clusters/a/"}, "context": {"cluster": "it"}}
    config = tmp_path / "config"
    config.write_text(json.dumps({f"{part}s": [{"name": "it", part: value}] for part, value in parts.items()}))
    script.answers = [MISSING]
    with closing(Api(find_target("", "no account", {"KUBECONFIG": str(config)}, "it"), 20)) as api:
        api.call("get", "/api")
    assert script.path == "/clusters/a/api"


@pytest.fixture
def refusal_at(script, monkeypatch):
    """Returns the error that one client raises for an answer at a given time. The first call creates that client."""
    clients = []

    def ask(now, answer, *, joins=True, **options):
        monkeypatch.setattr("rdzv_k8s.api.monotonic", lambda: began + now)
        if not clients:
            params = RendezvousParameters("k8s", f"http://127.0.0.1:{script.server_port}/space", "run", 1, 1, **options)
            params.joins = joins
            clients.append(create_handler(params))
        script.answers = [answer] * 2  # after a 401, the client asks again with a new token
        with pytest.raises(RendezvousConnectionError) as caught:
            clients[0].backend.get_state()
        return caught.value

    began = float(int(time.monotonic())) + 1000  # the sockets use the real clock, so no request times out
    yield ask
    clients[0].backend.close()


@pytest.mark.parametrize("answer", [UNAUTHORIZED, FORBIDDEN], ids=["401", "403"])
@pytest.mark.parametrize(
    ("options", "seconds"), [({}, 30), ({"connect_timeout": 20}, 10), ({"join_timeout": 40}, 20)], ids=str
)
def test_a_node_retries_a_denial_for_a_while_after_the_first_one(refusal_at, answer, options, seconds):
    assert not refusal_at(0, b"", **options).permanent  # the server is away at first, which does not use up the time

    assert not refusal_at(100, answer).permanent
    assert not refusal_at(100 + seconds - 1, answer).permanent
    assert refusal_at(100 + seconds, answer).permanent


def test_a_missing_role_is_named_at_once_and_is_final_only_later(refusal_at):
    first, last = refusal_at(0, FORBIDDEN), refusal_at(30, FORBIDDEN)
    assert "needs a Role" in str(first)
    assert "needs a Role" in str(last)
    assert (first.is_final, last.is_final) == (False, True)


def test_a_command_does_not_retry_a_denial(refusal_at):
    assert refusal_at(0, FORBIDDEN, joins=False).permanent


def test_a_node_does_not_retry_the_refusal_of_a_server_that_is_not_kubernetes(refusal_at):
    assert refusal_at(0, b"HTTP/1.0 404 Not Found\r\n\r\n<html>").permanent


@pytest.mark.parametrize(
    ("verb", "answer", "delay"),
    [
        ("get", EMPTY, 6),
        ("list", EMPTY, 6),
        ("delete", EMPTY, 6),
        ("create", CONFLICT, 6),
        ("patch", FAILED_TEST, 6),
        ("create", EMPTY, 3),
        ("patch", EMPTY, 3),
    ],
    ids=["get", "list", "delete", "refused create", "refused patch", "create", "patch"],
)
def test_only_a_fast_write_that_stores_an_object_lowers_the_expected_delay(
    script, backend, monkeypatch, verb, answer, delay
):
    now = time.monotonic()
    monkeypatch.setattr("rdzv_core.kit.http.connection.monotonic", lambda: now)  # each answer takes no time
    backend.api.patience.note_answer(6)
    script.answers = [answer]
    backend.api.call(verb, "/leases")
    assert backend.api.patience.delay == delay
