"""What a node takes from its own pod, and what ``rdzv doctor`` says there."""

from __future__ import annotations

from uuid import uuid4

import pytest
from rdzv_k8s import create_handler

from plugins.rdzv_k8s.tests.cluster import EXAMPLES
from rdzv_core import RendezvousParameters
from rdzv_engine.wire import decode_record

ZONE = "topology.kubernetes.io/zone"


def allow_notices(namespace):
    rights = (EXAMPLES / "notices.yaml").read_text().replace("namespace: training", f"namespace: {namespace.name}")
    namespace.kubectl("apply", "-f", "-", given=rights)
    for resource in ("pods", "nodes"):
        namespace.await_right(resource)


def handler_of(server, account):
    options = {"service_account": str(account), "read_timeout": 60, "keep_alive_max_attempt": 100}
    return create_handler(RendezvousParameters("k8s", server.endpoint, "run", 1, 1, "127.0.0.1", **options))


def test_the_doctor_says_what_a_plain_pod_lacks(namespace, client):
    rights, pods, nodes, clean_up = client(namespace.pod("a")).examine(2)
    assert [each.level for each in (rights, pods, nodes, clean_up)] == ["ok", "ok", "ok", "warning"]
    assert "may not watch pods" in pods.text
    assert "may not watch nodes" in nodes.text
    assert "Set JOB_NAME and JOB_UID" in clean_up.advice


def test_the_doctor_finds_no_fault_in_the_pod_of_a_job_with_all_rights(namespace, client):
    allow_notices(namespace)
    backend = client(namespace.pod("train-bcdfg"), JOB_NAME="train", JOB_UID=str(uuid4()))
    assert [(each.level, each.text) for each in backend.examine(2)] == [
        ("ok", f"This account may use Leases in the namespace {namespace.name}."),
        ("ok", "It may watch pods."),
        ("ok", "It may watch nodes."),
        ("ok", "The Leases are deleted with the Job train."),
    ]


def test_the_doctor_fails_without_the_role(namespace, client):
    (finding,) = client(namespace.account(name="default")).examine(2)
    assert finding.level == "failure"
    assert all(verb in finding.text for verb in ("get", "list", "watch", "create", "patch", "delete"))


def test_the_end_of_the_longest_pod_name_gives_a_valid_node_id(namespace, server):
    for separator in ".-":
        end = separator + "b" * 54
        assert handler_of(server, namespace.pod(end.rjust(253, "a"))).node_id.startswith(end)


@pytest.mark.needs_torch
def test_the_label_of_the_pod_wins_over_that_of_its_node(namespace, server):
    allow_notices(namespace)
    server.ask("POST", "/api/v1/nodes", {"metadata": {"name": namespace.name, "labels": {ZONE: "of-the-node"}}})
    account = namespace.pod("a", nodeName=namespace.name)
    server.ask("PATCH", f"{namespace.pods}/a", {"metadata": {"labels": {ZONE: "of-the-pod"}}})
    handler = handler_of(server, account)
    try:
        handler.next_rendezvous()
        assert [decode_record(entry.record).domain for entry in handler.backend.roster().records] == ["of-the-pod"]
    finally:
        handler.leave("the test is over")
