"""What nodes restore after the store has lost data, and what they must not bring back (rules 10 and 13)."""

from __future__ import annotations

import pytest

from rdzv_core.errors import RendezvousConnectionError
from rdzv_core.events import RegisterRepublished
from rdzv_engine.wire import decode_record
from tests.engine.node.sessions import RUN, SessionCluster, SessionNode


def start_job(cluster: SessionCluster, names: str) -> list[SessionNode]:
    """Start a node for each letter, and let them form a round. The first one leads."""
    nodes = [cluster.node(name, len(names), len(names)) for name in names]
    joins = [node.join() for node in nodes]
    cluster.advance(30)
    assert all(join.result(0) for join in joins)
    return nodes


def has_pages(cluster: SessionCluster) -> bool:
    return cluster.back_door.page(cluster.register.round_id, 0) is not None


def restart_store_empty(cluster: SessionCluster, leader: SessionNode, other: SessionNode) -> None:
    """The leader gets its lease back, but the other node, which has no pages, restores the register."""

    def let_other_go_first(call):
        if call.name == "get_state" and cluster.register is None:
            other.session.replica.read_soon()
            other.go()

    entry = cluster.back_door.roster().records[0]
    cluster.store.wipe()
    cluster.back_door.announce(entry.node_id, decode_record(entry.record).seq, entry.record, 15.0)
    leader.before = let_other_go_first
    while cluster.register is None:
        leader.session.replica.read_soon()
        leader.go()

    assert leader.session.lease.term is not None
    assert not any(isinstance(event, RegisterRepublished) for event in leader.events)


def test_the_leader_publishes_the_pages_once_after_each_loss():
    cluster = SessionCluster()
    leader, other = start_job(cluster, "ab")
    leader.count()

    for _ in range(2):
        restart_store_empty(cluster, leader, other)
        cluster.advance(60)

        assert has_pages(cluster)
        assert leader.count()["publish"] == 1
        assert cluster.register.round == 1
        assert not cluster.register.must_restart


def test_a_healthy_run_publishes_its_pages_only_once():
    """An outage and a new leader look most like a loss of data."""
    cluster = SessionCluster()
    leader, other = start_job(cluster, "ab")

    cluster.store.cut()
    cluster.pushes = False
    cluster.advance(20)
    cluster.store.mend()
    cluster.pushes = True
    cluster.advance(60)

    for node in (leader, other):
        node.session.lease.decline("the test wants a new leader")
        cluster.advance(600)

    assert leader.count()["publish"] == 1
    assert other.count()["publish"] == 0


def test_a_job_goes_on_while_the_store_refuses_the_lost_pages(monkeypatch):
    def refuse(*_):
        raise RendezvousConnectionError("The store is full.")

    cluster = SessionCluster()
    leader, other = start_job(cluster, "ab")
    with monkeypatch.context() as patch:
        patch.setattr(leader.backend, "publish", refuse)
        restart_store_empty(cluster, leader, other)
        cluster.advance(600)
        assert leader.session.error_for_user is None
        assert not cluster.register.must_restart

    cluster.advance(60)
    assert has_pages(cluster)


def test_the_leader_keeps_the_newest_record_if_the_store_shows_an_older_one():
    cluster = SessionCluster()
    leader, other = start_job(cluster, "ab")
    while_in_round = cluster.store.snapshot()
    other.join()
    cluster.settle()

    other.cut = True  # so it cannot announce again that it has left the round
    cluster.store.restore(while_in_round)
    leader.join()
    cluster.advance(1)

    assert cluster.register.round == 2


@pytest.mark.parametrize("history_ttl", [0.0, 1000.0], ids=["no history", "history"])
@pytest.mark.parametrize("later_jobs", ["c", "cd"], ids=["the next job", "the job after the next"])
def test_a_frozen_node_obeys_the_end_of_a_later_job(later_jobs, history_ttl):
    """It cannot tell that end from one in an old snapshot. If it restored its register, its job would run again."""
    cluster = SessionCluster()
    cluster.history_ttl = history_ttl
    finishing, frozen = start_job(cluster, "ab")

    def finish(node):
        node.close()
        cluster.settle()
        node.leave()
        cluster.settle()

    frozen.over = True
    finish(finishing)
    for name in later_jobs:
        finish(*start_job(cluster, name))
    last_end = cluster.store.peek(RUN)

    frozen.over = False
    cluster.advance(30)

    assert frozen.session.follower.news.closed is not None
    assert cluster.store.peek(RUN) == last_end
