"""The members of a round stop their workers together, if all are at work."""

from __future__ import annotations

import gc
import importlib.util
from collections.abc import Iterator
from datetime import timedelta
from typing import Any

import pytest
from rdzv_testing.suite import Waiting, eventually

from tests.engine.runtime.handlers import SOON, HandlerCluster, Stores

if importlib.util.find_spec("torch") is not None:
    import torch.distributed as dist

    from rdzv_launcher.barriers import departure
    from rdzv_launcher.barriers.departure import COUNT, await_all_notified
    from rdzv_launcher.handler import TorchrunHandler

pytestmark = pytest.mark.needs_torch


@pytest.fixture
def cluster() -> Iterator[HandlerCluster]:
    cluster = HandlerCluster()
    yield cluster
    cluster.end()


@pytest.fixture
def _patient(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(departure, "LONGEST_WAIT", 10 * SOON)


def have_been_told(store: Any, members: int) -> None:
    eventually(f"{members} have been told", lambda: store.add(COUNT, 0) == members, within=SOON)


@pytest.mark.usefixtures("_patient")
def test_nobody_stops_its_workers_before_all_have_been_told():
    store = dist.HashStore()
    early = [Waiting(lambda: await_all_notified(store, 3, lambda: True)) for _ in range(2)]
    have_been_told(store, 2)
    assert all(waiting.blocks() for waiting in early)

    await_all_notified(store, 3, lambda: True)
    for waiting in early:
        waiting.result(within=SOON)


@pytest.mark.usefixtures("_patient")
def test_departure_barrier_ends_if_a_member_is_lost():
    looks = [False, True]
    Waiting(lambda: await_all_notified(dist.HashStore(), 2, looks.pop)).result(within=SOON)
    assert looks == []


def test_departure_barrier_times_out_if_an_agent_never_arrives(monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr(departure, "LONGEST_WAIT", 0.1)
    Waiting(lambda: await_all_notified(dist.HashStore(), 2, lambda: True)).result(within=SOON)


@pytest.mark.usefixtures("_patient")
def test_departure_barrier_ends_if_the_store_of_rank_0_dies():
    server = dist.TCPStore("127.0.0.1", 0, is_master=True, wait_for_workers=False)
    client = dist.TCPStore("127.0.0.1", server.port, is_master=False, timeout=timedelta(seconds=SOON))
    waiting = Waiting(lambda: await_all_notified(client, 2, lambda: True))
    have_been_told(server, 1)
    del server
    gc.collect()
    waiting.result(within=SOON)


@pytest.mark.usefixtures("_patient")
def test_torchs_agents_restart_together_for_a_newcomer_and_at_once_for_a_member_that_is_back(cluster: HandlerCluster):
    class HashStores(Stores):
        shared = dist.HashStore()

        def connect(self, assignment: Any, address: Any) -> Any:
            return dist.PrefixStore(assignment.round_id, self.shared)

    stores = HashStores()
    nodes = [cluster.node(2, 3, stores=stores, last_call_timeout=0.1) for _ in range(3)]
    first, second, newcomer = (TorchrunHandler(node.handler, "redis") for node in nodes)
    joining = [Waiting(agent.next_rendezvous) for agent in (first, second)]
    assert {waiting.result(within=SOON).world_size for waiting in joining} == {2}

    joining = [Waiting(newcomer.next_rendezvous)]
    for node in nodes[:2]:
        cluster.until("it is told of the newcomer", node.handler.num_nodes_waiting)
    asking = Waiting(first.num_nodes_waiting)
    have_been_told(dist.PrefixStore(cluster.register.round_id, stores.shared), 1)
    assert asking.blocks()
    assert [second.num_nodes_waiting(), asking.result(within=SOON)] == [1, 1]
    joining += [Waiting(agent.next_rendezvous) for agent in (first, second)]
    assert {waiting.result(within=SOON).world_size for waiting in joining} == {3}

    joining = [Waiting(first.next_rendezvous)]  # its worker has failed
    cluster.until("the others are told", nodes[1].handler.num_nodes_waiting)
    assert Waiting(second.num_nodes_waiting).result(within=SOON) == 1
