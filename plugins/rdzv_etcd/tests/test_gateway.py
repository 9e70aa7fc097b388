"""The client of etcd's JSON gateway, with answers that a real etcd gives only rarely."""

from __future__ import annotations

import http.server

import pytest
from rdzv_etcd.gateway import Cluster, EtcdError, Gateway, Put, Txn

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


def test_a_web_server_is_not_etcd():
    with served(WebServer) as server:
        gateway = Gateway(Cluster(members=(("127.0.0.1", server.server_port),), timeout=60.0))
        with pytest.raises(EtcdError, match=r"this is not etcd \(HTTP status 501\)") as caught:
            gateway.txn("write a key", Txn([], then=[Put(b"key", b"value", 0)]))
        gateway.close()
    assert caught.value.permanent
    assert not caught.value.maybe_applied
