"""The members of an endpoint must be one cluster. Two proxies stand for them, and lead to real servers."""

from __future__ import annotations

from contextlib import ExitStack

import pytest
from rdzv_etcd import EtcdServer
from rdzv_etcd.gateway import cluster_id
from rdzv_etcd.gateway.cluster import Cluster
from rdzv_testing.proxy import FaultProxy

from rdzv_core import RendezvousConnectionError
from rdzv_core.command import main
from rdzv_core.runs import open_run

from .conftest import protect

pytestmark = pytest.mark.slow


@pytest.fixture(autouse=True)
def _a_patient_new_process(monkeypatch):
    monkeypatch.setattr(cluster_id, "_agreed", {})
    monkeypatch.setattr(cluster_id, "_LONGEST_WAIT", 60.0)
    monkeypatch.setenv("RDZV_READ_TIMEOUT", "60")


@pytest.mark.parametrize("backend", ["etcd-v3", "etcd-v2"])
def test_member_of_another_cluster_is_refused_but_a_restored_cluster_is_accepted(backend, etcd35, own_server, run_id):
    def read():
        with open_run(endpoint, run_id, backend) as handler:
            return handler.backend.get_state()

    with ExitStack() as stack:
        first, second = (stack.enter_context(FaultProxy(etcd35.host, etcd35.port)) for _ in range(2))
        endpoint = f"{first.endpoint},{second.endpoint}"
        stack.enter_context(open_run(endpoint, run_id, backend)).backend.set_state(b"ours")
        first.lead_to(own_server.host, own_server.port)
        assert all(read() for _ in range(12)), "a running node stays with its cluster"
        second.lead_to(own_server.host, own_server.port)
        assert read() is None, "all members have the new id"

        first.lead_to(etcd35.host, etcd35.port)
        cluster_id._agreed.clear()
        with pytest.raises(RendezvousConnectionError, match="different clusters") as refusal:
            read()
        assert refusal.value.permanent
        assert main(["doctor", "--backend", backend, "--endpoint", endpoint]) == 1


def test_cluster_id_mismatch_is_detected_on_a_password_protected_member(binary):
    with EtcdServer(binary=binary) as server:
        protect(server)
        with pytest.raises(cluster_id.EtcdError, match="different clusters"):
            cluster_id.check_cluster_id(
                Cluster(members=(("localhost", 1), (server.host, server.port)), timeout=60), 0, 7
            )
