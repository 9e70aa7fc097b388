"""API servers that go away, and credentials that change."""

from __future__ import annotations

import time
from contextlib import suppress

import pytest
import trustme
from rdzv_k8s import create_handler
from rdzv_testing.conformance import eventually, together

from plugins.rdzv_k8s.tests.cluster import ApiServer
from rdzv_core import RendezvousConnectionError, RendezvousParameters


def test_a_token_is_read_again_when_it_is_old_and_when_it_is_refused(namespace, client, monkeypatch):
    account = namespace.account()
    backend = client(account)
    with monkeypatch.context() as patch:
        patch.setattr("rdzv_k8s.api._TOKEN_SECONDS", 0)
        backend.get_state()
    (account / "token").write_text("over")
    with pytest.raises(RendezvousConnectionError, match=r"401.*has expired"):
        backend.get_state()
    (namespace.account() / "token").replace(account / "token")
    assert backend.get_state() is None


def test_a_server_of_another_authority_gets_no_token(namespace, client, proxy):
    account = namespace.account()
    (account / "ca.crt").unlink()
    trustme.CA().cert_pem.write_to_path(account / "ca.crt")
    with pytest.raises(RendezvousConnectionError, match="certificate is not accepted") as caught:
        client(account, endpoint=proxy.endpoint).get_state()
    assert caught.value.permanent
    assert proxy.to_server == 0


def test_a_watch_goes_on_at_another_server_behind_the_address(server, client, proxy, tmp_path):
    with ApiServer(server.etcd, tmp_path) as second:
        proxy.lead_to(second.host, second.port)
        reader, writer = client(endpoint=proxy.endpoint), client()
        reader.wait_state(None, 0)
        _, token, _ = writer.set_state(b"one")
        assert reader.wait_state(None, 60) == (b"one", token)
        proxy.lead_to(server.host, server.port)
        second.kill()
    writer.set_state(b"two", token)

    def read():
        with suppress(RendezvousConnectionError):
            return reader.wait_state(token, 1)

    assert eventually("it sees the write", read)[0] == b"two"


@pytest.mark.needs_torch
@pytest.mark.exhaustive
def test_a_round_outlives_a_server_that_is_away_for_two_minutes(server, namespace):
    accounts = [str(namespace.pod(name)) for name in "ab"]
    asked = [
        RendezvousParameters("k8s", server.endpoint, "run", 2, 2, "127.0.0.1", service_account=a) for a in accounts
    ]
    nodes = [create_handler(each) for each in asked]

    def stays_for(seconds):
        end = time.monotonic() + seconds
        while time.monotonic() < end:
            assert [node.num_nodes_waiting() for node in nodes] == [0, 0]
            time.sleep(0.1)

    try:
        together([node.next_rendezvous for node in nodes])
        server.kill()
        stays_for(120)
        server.start()
        stays_for(25)
        together([node.next_rendezvous for node in nodes])
        assert [node.round for node in nodes] == [2, 2]
    finally:
        server.start()
        for node in nodes:
            node.shutdown()
