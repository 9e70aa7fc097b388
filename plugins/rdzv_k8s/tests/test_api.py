"""Answers that a healthy API server does not give, from a server that follows a script."""

from __future__ import annotations

import json
import threading
import time
from contextlib import closing, suppress
from http.server import BaseHTTPRequestHandler, HTTPServer

import pytest
from rdzv_k8s.api import Api
from rdzv_k8s.backend import K8sRendezvousBackend
from rdzv_k8s.lookout import Lookout
from rdzv_k8s.pod import Identity
from rdzv_k8s.target import find_target

from rdzv_core import RendezvousConnectionError
from rdzv_core.kit.tls import client_context

MISSING = b'HTTP/1.0 404 Not Found\r\n\r\n{"kind": "Status", "message": "not found"}'
EMPTY = b'HTTP/1.0 200 OK\r\n\r\n{"metadata": {"resourceVersion": "1"}, "items": []}'
RUN = b'{"metadata": {"name": "%s", "resourceVersion": "2", "annotations": {"ttl": "900", "token": "t"}}}'


class Scripted(BaseHTTPRequestHandler):
    def do_GET(self):
        self.rfile.read(int(self.headers["Content-Length"]))
        self.server.path = self.path
        self.server.asked_at.append(time.monotonic())
        self.wfile.write(
            self.server.answers.pop(0).replace(b"%s", self.path.rpartition("%3D")[2].partition("&")[0].encode())
        )

    do_PATCH = do_GET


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
