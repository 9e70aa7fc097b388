"""API servers that go away, refuse or delay requests, and credentials that change."""

from __future__ import annotations

import select
import socket
import time
from contextlib import suppress

import pytest
import trustme
from rdzv_k8s import create_handler
from rdzv_testing.conformance import Waiting, eventually, together

from plugins.rdzv_k8s.tests.cluster import ApiServer, manifest
from rdzv_core import RendezvousConnectionError, RendezvousParameters
from rdzv_core.api import Observers
from rdzv_core.events import StoreLost

WEBHOOKS = "/apis/admissionregistration.k8s.io/v1/validatingwebhookconfigurations"


@pytest.fixture
def make_node(server):
    """Makes the handlers of jobs with one node, and shuts them down."""
    nodes = []

    def make(account, **options):
        options["service_account"] = str(account)
        nodes.append(create_handler(RendezvousParameters("k8s", server.endpoint, "run", 1, 1, "127.0.0.1", **options)))
        return nodes[-1]

    yield make
    for node in nodes:
        node.shutdown()


@pytest.fixture
def _slow_writes(namespace):
    """A webhook never answers. The API server waits a second for it at each write of a Lease, and then goes on."""
    with socket.create_server(("127.0.0.1", 0), backlog=1024) as silent:
        rule = {"apiGroups": ["*"], "apiVersions": ["*"], "operations": ["CREATE", "UPDATE"], "resources": ["leases"]}
        webhook = {
            "name": "policy.example.org",
            "admissionReviewVersions": ["v1"],
            "sideEffects": "None",
            "rules": [rule],
            "namespaceSelector": {"matchLabels": {"kubernetes.io/metadata.name": namespace.name}},
            "clientConfig": {"url": f"https://127.0.0.1:{silent.getsockname()[1]}/"},
            "failurePolicy": "Ignore",
            "timeoutSeconds": 1,
        }
        namespace.ask("POST", WEBHOOKS, {"metadata": {"name": namespace.name}, "webhooks": [webhook]})

        def is_webhook_asked():
            namespace.ask("POST", f"{namespace.leases}?dryRun=All", {"metadata": {"name": "probe"}})
            return select.select([silent], [], [], 0)[0]

        eventually("the server asks the webhook", is_webhook_asked)
        yield
        namespace.ask("DELETE", f"{WEBHOOKS}/{namespace.name}")


@pytest.mark.needs_torch
def test_a_new_node_joins_if_the_server_learns_of_its_role_late(namespace, make_node, monkeypatch):
    monkeypatch.setattr("rdzv_k8s.handler._STARTUP_SECONDS", 150)  # for a busy machine
    node, events = make_node(namespace.account(name="default")), []
    node.observe(Observers(events=events.append))

    joining = Waiting(node.next_rendezvous)
    warning = eventually("a warning", lambda: next((each for each in events if isinstance(each, StoreLost)), None))
    assert "needs a Role" in warning.error

    *_, binding = manifest("role.yaml")
    subjects = [{"kind": "ServiceAccount", "name": "default"}]
    namespace.create(binding | {"metadata": {"name": "late"}, "subjects": subjects})
    assert joining.result().world_size == 1


@pytest.mark.needs_torch
def test_a_missing_role_fails_the_join_for_good_even_with_a_short_connect_timeout(namespace, make_node):
    node = make_node(namespace.account(name="default"), connect_timeout=4)
    with pytest.raises(RendezvousConnectionError, match="needs a Role") as caught:
        node.next_rendezvous()
    assert caught.value.permanent  # so torchrun exits with 1, and not with 75


@pytest.mark.needs_torch
@pytest.mark.before_release
@pytest.mark.usefixtures("_slow_writes")
def test_a_round_forms_although_a_webhook_delays_each_write_beyond_read_timeout(namespace, make_node):
    node = make_node(namespace.pod("a"), read_timeout=0.8, join_timeout=120)
    assert node.next_rendezvous().world_size == 1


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
