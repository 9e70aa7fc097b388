"""With three members, rounds survive the loss of the etcd leader, and a temporary loss of the quorum."""

from __future__ import annotations

import threading
import time
import uuid

import pytest
from rdzv_testing.conformance import Waiting, eventually

from rdzv_core import RendezvousParameters
from tests.jobs.etcd_cluster import Cluster

pytestmark = [pytest.mark.needs_torch, pytest.mark.slow]

CONF = {"keep_alive_interval": 3, "last_call_timeout": 2, "regroup_timeout": 0.2, "read_timeout": 3}

TTL = 3 * CONF["keep_alive_interval"]


@pytest.fixture
def cluster():
    with Cluster() as cluster:
        yield cluster


@pytest.fixture
def nodes(cluster):
    """Create handlers of one run. They leave at the end."""
    from rdzv_etcd import create_handler

    run_id = f"run-{uuid.uuid4().hex[:8]}"
    made = []

    def make(count, low=None, high=None, **conf):
        for _ in range(count):
            params = RendezvousParameters(
                "etcd-v3", cluster.endpoint, run_id, low or count, high or count, "127.0.0.1", **(CONF | conf)
            )
            made.append(create_handler(params))
        return made[-count:]

    yield make
    together(lambda handler=handler: handler.leave("the test is over") for handler in made)


def together(calls):
    threads = [threading.Thread(target=call) for call in calls]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join(60)


def meet(handlers):
    return [Waiting(handler.next_rendezvous) for handler in handlers]


def round_of(waiting):
    infos = [w.result() for w in waiting]
    assert sorted(info.rank for info in infos) == list(range(len(infos)))
    assert {info.world_size for info in infos} == {len(infos)}
    return infos


def test_round_completes_after_the_etcd_leader_is_killed(cluster, nodes):
    """The etcd leader is killed before the last node announces itself."""
    early = meet(handlers := nodes(3, 4, 4))
    eventually("three at the barrier", lambda: handlers[0].backend.count() == 3)
    cluster.leader().kill()
    late = meet(nodes(1, 4, 4))
    cluster.leader()
    round_of([*early, *late])


def test_a_leader_killed_between_rounds_removes_no_node_and_the_next_round_completes_once(cluster, nodes):
    handlers = nodes(3)
    round_of(meet(handlers))
    cluster.kill_leader()
    calm_until = time.monotonic() + TTL + 1
    while time.monotonic() < calm_until:
        assert [handler.num_nodes_waiting() for handler in handlers] == [0, 0, 0]
        time.sleep(0.1)
    round_of(meet(handlers))


@pytest.mark.before_release
def test_a_temporary_loss_of_the_quorum_removes_no_node(cluster, nodes):
    """No write works for several TTLs. No node counts as dead, and a round that starts meanwhile completes once."""
    handlers = nodes(3, 3, 4, store_outage_timeout=60)
    round_of(meet(handlers))

    lost = cluster.members[:2]
    for member in lost:
        member.kill()
    lost_until = time.monotonic() + 3 * TTL
    late = meet(nodes(1, 3, 4, scale_up_delay=0.5, store_outage_timeout=60))

    while time.monotonic() < lost_until:
        assert [handler.num_nodes_waiting() for handler in handlers] == [0, 0, 0], handlers[0].news
        time.sleep(0.1)
    assert late[0].blocks()

    for member in lost:
        member.launch()
    for member in lost:
        member.wait_until_ready()
    cluster.leader()

    eventually("the newcomer is seen", lambda: all(h.num_nodes_waiting() for h in handlers))
    round_of([*meet(handlers), *late])


def test_half_of_the_endpoints_may_be_dead_from_the_start(cluster, nodes):
    cluster.members[0].kill()
    cluster.leader()
    round_of(meet(nodes(3)))
