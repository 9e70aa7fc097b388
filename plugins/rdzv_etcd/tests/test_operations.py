"""Real servers of each version, as operators set them up and run them."""

from __future__ import annotations

import subprocess
import time
from contextlib import closing, suppress

import pytest
from rdzv_etcd import EtcdRendezvousBackend, EtcdServer
from rdzv_etcd.gateway import EtcdError, Gateway, Put, Txn, WatchEnded
from rdzv_etcd.keyspace import GatewayKeyspace
from rdzv_etcd.target import target_of
from rdzv_etcd.v2.library import clients_of
from rdzv_testing.conformance import Waiting, eventually

from rdzv_core.endpoint import Endpoint
from rdzv_core.errors import RendezvousConnectionError
from rdzv_core.kit.servers import free_port
from tests.jobs.etcd_cluster import Cluster

from .calls import result_or_none
from .conftest import Raw, new_binary, protect, run_readme, wheel_binary

pytestmark = pytest.mark.slow

LONG = 60.0


def gateway_to(endpoint):
    return closing(Gateway(target_of(endpoint, {"read_timeout": 6}, {}).cluster))


def expect_final_error_of_both_apis(connect, endpoint, said):
    v2 = EtcdRendezvousBackend(clients_of(target_of(endpoint, {"read_timeout": 6}, {}).cluster), "run")
    for backend in (connect(endpoint), v2):
        with closing(backend), pytest.raises(RendezvousConnectionError, match=said) as caught:
            backend.get_state()
        assert caught.value.permanent


def test_a_certificate_works_with_a_password_unless_it_has_a_common_name(
    readme_etcd, readme_certificates, trainer, connect
):
    endpoint, folder = readme_etcd.endpoint.replace("//", f"//{trainer}@"), readme_certificates.ca.parent
    assert connect(endpoint, **readme_certificates.options).set_state(b"state")[2]

    only_a_client = {"new -subj": ":", "signed -subj /O=etcd": ":", "node.": "named."}
    run_readme("openssl req", folder, only_a_client | {"/O=trainers": "/CN=trainer"})
    named = {"ssl_cert": str(folder / "named.pem"), "ssl_cert_key": str(folder / "named.key")}
    with pytest.raises(RendezvousConnectionError, match=r"without a common name.*It said: CommonName") as caught:
        connect(endpoint, **readme_certificates.options | named).get_state()
    assert caught.value.permanent


def test_host_whitelist_rejection_is_a_permanent_error_that_names_the_flag(binary, connect):
    with EtcdServer(binary=binary, arguments=["--host-whitelist=127.0.0.1"]) as server:
        expect_final_error_of_both_apis(connect, f"localhost:{server.port}", "--host-whitelist.*It said: etcd received")


@pytest.mark.exhaustive
@pytest.mark.needs_new_etcd
def test_grpc_only_port_is_a_permanent_error_with_advice(connect):
    http, grpc = (f"http://127.0.0.1:{free_port()}" for _ in range(2))
    arguments = ["--listen-client-http-urls", http, "--listen-client-urls", grpc]
    with EtcdServer(binary=new_binary(), port=int(http.rpartition(":")[2]), arguments=arguments):
        assert connect(http).get_state() is None
        expect_final_error_of_both_apis(connect, grpc, "gRPC only.*--listen-client-http-urls")


def test_nodes_stay_alive_in_a_full_database(binary, connect, monkeypatch):
    with EtcdServer(binary=binary, arguments=["--quota-backend-bytes=400000"]) as server:
        leader, other = connect(server.endpoint), connect(server.endpoint)
        token = leader.set_state(b"state")[1]
        leader.announce("leader", 1, b"", LONG)
        other.announce("other", 1, b"", LONG)
        with gateway_to(server.endpoint) as gateway, pytest.raises(EtcdError, match="database is full"):
            for _ in range(1000):
                gateway.txn("fill", Txn([], then=[Put(b"filling", b"x" * 20_000, 0)]))
                leader.keep_alive("leader", 1, LONG)

        answer = leader.keep_alive("leader", 1, LONG, keep=9999, group="group")
        assert (answer.known, answer.leads, answer.token) == (True, True, token)
        assert not other.keep_alive("other", 2, LONG).known
        monkeypatch.setattr("rdzv_etcd.nodes.monotonic", lambda: time.monotonic() + 2 * LONG)
        answer = other.keep_alive("other", 1, LONG)
        assert (answer.known, answer.leads) == (True, False)
        assert answer.lease_remaining == LONG  # a small one would make it ask all the time


def test_a_node_logs_in_again_after_a_change_of_roles(binary, connect, trainer, tmp_path):
    key = tmp_path / "key"
    subprocess.run(["openssl", "ecparam", "-name", "prime256v1", "-genkey", "-noout", "-out", key], check=True)
    with EtcdServer(binary=binary, arguments=["--auth-token", f"jwt,priv-key={key},sign-method=ES256"]) as server:
        protect(server)
        backend = connect(f"http://{trainer}@{server.endpoint}")
        backend.announce("node", 1, b"", LONG)
        for role, call in {"a": backend.count, "b": lambda: backend.keep_alive("node", 1, LONG).known}.items():
            Raw(server, password="root").call("auth/role/add", {"name": role})
            assert call()


def test_a_node_logs_in_again_after_a_restore_from_a_snapshot(connect, trainer, tmp_path):
    """The restored log is short, and etcd waits with a token until the log is as long as when it issued it."""
    peers = f"http://127.0.0.1:{free_port()}"
    member = [f"--initial-cluster=default={peers}", f"--initial-advertise-peer-urls={peers}"]
    with EtcdServer(tmp_path / "old", binary=wheel_binary(), arguments=["--bcrypt-cost=4"]) as server:
        for _ in range(100):
            Raw(server).put("used", b"before")
        protect(server)
        backend = connect(f"http://{trainer}@{server.endpoint}", read_timeout=1)
        backend._gateway.patience.ttl = 3.0
        eventually("it has written", lambda: result_or_none(lambda: backend.set_state(b"state")))

        for words in (
            ["save", f"--endpoints={server.endpoint}", "--user=root:root", "--dial-timeout=60s"],
            ["restore", "--data-dir=new", *member],
        ):
            subprocess.run([wheel_binary().with_name("etcdctl"), "snapshot", *words, "file"], cwd=tmp_path, check=True)

    with EtcdServer(tmp_path / "new", binary=wheel_binary(), port=server.port):
        eventually("it has read", lambda: result_or_none(backend.get_state))


def test_lease_warning_appears_only_if_an_anonymous_client_can_renew_leases(
    binary, connect, trainer, monkeypatch, caplog
):
    monkeypatch.setattr(Endpoint, "is_loopback", False)
    with EtcdServer(binary=binary) as server, gateway_to(server.endpoint) as stranger:
        protect(server)
        backend = connect(f"http://{trainer}@{server.endpoint}")
        for seq in (1, 2):
            backend.announce("node", seq, b"", LONG)

        is_open = False
        with suppress(EtcdError):
            is_open = stranger.keep_alive("renew", Raw(server, password="root").leases()[0])
        findings = {finding.check: finding.text for finding in backend.examine(1)}

    assert caplog.text.count("can renew the leases") == is_open == ("leases" in findings)
    assert findings["server"].startswith("This is etcd 3.")


def test_a_learner_is_not_counted_as_a_voter(binary, connect):
    with EtcdServer(binary=binary, arguments=["--strict-reconfig-check=false"]) as server:
        Raw(server).call("cluster/member/add", {"peerURLs": [f"http://127.0.0.1:{free_port()}"], "isLearner": True})
        *_, finding = connect(server.endpoint).examine(1)
    assert "Members: 1. It can lose 0 of them. Learners, which do not vote: 1." in finding.text


def test_writes_are_split_for_low_limits(binary):
    limits = ["--max-txn-ops=8", "--max-request-bytes=20000"]
    with EtcdServer(binary=binary, arguments=limits) as server, gateway_to(server.endpoint) as gateway:
        keys = GatewayKeyspace(gateway, b"store/", 60)
        keys.write({str(n): b"x" * 9000 for n in range(20)})
        assert len(keys.names()) == 20


def test_writes_go_on_while_the_leader_moves_and_a_watch_ends_without_a_quorum(binary):
    with Cluster(binary=binary) as cluster, gateway_to(cluster.endpoint) as gateway:
        keys, moved = GatewayKeyspace(gateway, b"store/", 600), []

        def write():
            while not moved:
                keys.write({"key": b"value"})

        writing = Waiting(write)
        for _ in range(3):
            cluster.move_leader()
        moved.append(True)
        writing.result()

        watch = gateway.watch("listen", b"other", b"", 0)
        for index in {0, 1, 2} - {watch.member}:
            cluster.members[index].kill()
        with pytest.raises(WatchEnded):
            watch.next(LONG)


@pytest.mark.exhaustive
@pytest.mark.timeout(900)
def test_500_nodes_log_in_at_once(binary, connect, trainer):
    def enter(backend):
        while time.monotonic() < end:
            with suppress(RendezvousConnectionError):
                return backend.get_state() is None
        return False

    with EtcdServer(binary=binary) as server:
        protect(server)
        end = time.monotonic() + 600
        backends = [connect(f"http://{trainer}@{server.endpoint}", read_timeout=3) for _ in range(500)]
        entering = [Waiting(lambda backend=backend: enter(backend)) for backend in backends]
        assert all(node.result(within=700) for node in entering)
