"""The client of etcd's JSON gateway, with answers that a real etcd gives only rarely."""

from __future__ import annotations

import http.server
import math

import pytest
from rdzv_etcd.gateway import Cluster, EtcdError, Gateway, Put, Txn
from rdzv_etcd.gateway.login import Login

from .fake_member import Member, served


class WebServer(http.server.BaseHTTPRequestHandler):
    """Does not support POST: answers with status 501."""

    def log_message(self, *_):
        pass


@pytest.fixture
def member():
    with served(Member) as server:
        server.logins, server.watches = [], []
        yield server


def test_a_watch_logs_in_again_when_the_refusal_comes_in_pieces(member):
    cluster = Cluster(members=(("127.0.0.1", member.server_port),), user="ann", password="secret", timeout=60.0)
    gateway = Gateway(cluster)
    gateway.unwatch(gateway.watch("listen", b"key", b"", 0))
    gateway.close()
    assert member.watches == ["token-0", "token-1"]


def test_web_server_gives_a_permanent_not_etcd_error():
    with served(WebServer) as server:
        gateway = Gateway(Cluster(members=(("127.0.0.1", server.server_port),), timeout=60.0))
        with pytest.raises(EtcdError, match=r"this is not etcd \(HTTP status 501\)") as caught:
            gateway.txn("write a key", Txn([], then=[Put(b"key", b"value", 0)]))
        gateway.close()
    assert caught.value.permanent
    assert not caught.value.maybe_applied


@pytest.mark.parametrize("has_answered_between", [False, True])
def test_a_token_is_dropped_only_after_one_long_silence(monkeypatch, has_answered_between):
    """Otherwise each short overload would make all nodes log in again."""
    cluster = Cluster(members=(("127.0.0.1", 1),), user="ann", password="secret")
    login = Login(authenticate=lambda *_: "token", wait_while_busy=lambda *_: None)
    monkeypatch.setattr("rdzv_etcd.gateway.login.monotonic", lambda: 1000.0)
    token = login.token(cluster, member=0, deadline=1060.0)

    def time_read(token):
        return math.inf if token else 1.0

    login.drop_if_ignored(token, silence=5.0, time_read=time_read)
    if has_answered_between:
        login.note_answer(has_worked=True)
    monkeypatch.setattr("rdzv_etcd.gateway.login.monotonic", lambda: 2000.0)
    login.drop_if_ignored(token, silence=5.0, time_read=time_read)

    assert login.is_needed(cluster) == (not has_answered_between)
