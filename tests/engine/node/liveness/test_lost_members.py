"""When a leader may call a member lost, and how the others learn of it."""

from __future__ import annotations

import json

import pytest
from rdzv_testing.memory import Change

from rdzv_core.events import (
    LauncherDied,
    MembersLost,
    RoundDecided,
    RoundDisturbed,
)
from rdzv_engine.node.base.orders import (
    PeerDied,
    PeerSilent,
)
from tests.engine.node.sessions import RUN, SessionCluster, in_a_round


def test_a_leader_that_shared_the_outage_calls_no_member_lost(cluster: SessionCluster):
    nodes = in_a_round(cluster, "a", "b", "c")
    cluster.advance(20.0)

    for node in nodes:
        node.cut = True
    cluster.advance(30.0)
    assert not cluster.back_door.roster().records, "all have expired"

    b = nodes[1]
    b.cut = False
    cluster.advance(14.0)
    assert b.watches
    assert cluster.register.announced_lost_count == 0

    cluster.advance(6.0)
    assert cluster.register.announced_lost_count == 2, "after a whole TTL of unbroken contact silence is death"


def test_a_leader_that_leads_again_names_the_host_of_the_lost_leader(cluster: SessionCluster):
    a, b = in_a_round(cluster, "a", "b")
    a.cut = b.cut = True
    cluster.advance(25.0)
    b.cut = False
    cluster.advance(2.0)
    a.cut = False
    cluster.advance(20.0)
    assert (a.watches, b.watches) == (False, True)

    b.over = True
    cluster.advance(30.0)
    assert [event.hosts for event in a.events if isinstance(event, MembersLost)] == [("host-b",)]


@pytest.mark.parametrize(("says_so", "silent"), [(False, 15.0), (True, 0.0)], ids=["it dies", "it leaves"])
def test_a_loss_says_for_how_long_the_member_was_silent(cluster: SessionCluster, says_so: bool, silent: float):
    a, b = in_a_round(cluster, "a", "b")
    if says_so:
        b.leave()
    else:
        b.over = True
    cluster.advance(30.0)
    assert [event.silent for event in a.events if isinstance(event, MembersLost)] == [silent]


@pytest.mark.parametrize("dead", [0, 2], ids=["the leader", "a follower"])
def test_survivors_of_a_dead_member_are_told_and_go_on(cluster: SessionCluster, dead: int):
    nodes = in_a_round(cluster, "a", "b", "c", low=2)
    cluster.advance(20.0)
    nodes.pop(dead).cut = True
    cluster.advance(9.0)
    assert [node.session.follower.num_nodes_waiting for node in nodes] == [0, 0], "it may be slow"
    cluster.advance(30.0)
    assert [node.session.follower.num_nodes_waiting for node in nodes] == [1, 1]
    joins = [node.join() for node in nodes]
    cluster.advance(2.0)
    assert [promise.result(0).assignment.member_count for promise in joins] == [2, 2]


@pytest.mark.parametrize(("dead", "reporter"), [(0, 1), (2, 0)], ids=["the leader", "a follower"])
def test_survivors_are_told_at_once_if_the_process_of_a_member_has_died(
    cluster: SessionCluster, dead: int, reporter: int
):
    nodes = in_a_round(cluster, "a", "b", "c", low=2)

    nodes[dead].over = True
    nodes[reporter].tell(PeerDied(nodes[dead].session.reporter.node_id))
    cluster.advance(0.5)

    assert [node.session.follower.num_nodes_waiting for node in nodes if not node.over] == [1, 1]
    (died,) = [event for event in nodes[reporter].events if isinstance(event, LauncherDied)]
    assert died.addr == f"host-{died.dead}"
    (told,) = [event for event in nodes[1].events if isinstance(event, RoundDisturbed)]
    assert f"(rank {dead})" in told.reason, "not silent, but dead"


def test_a_leader_that_restored_the_register_calls_no_silent_member_lost(cluster: SessionCluster):
    """The store has lost it, and perhaps records too: b's is gone, and b will say so with its next keep-alive."""
    a, b = in_a_round(cluster, "a", "b")
    cluster.advance(22.0)

    b.deaf = True
    run = cluster.store._runs[RUN]
    run.register = None
    run.remove("b")
    cluster.changes |= {Change.REGISTER, Change.ROSTER}
    cluster.advance(8.0)

    assert len(cluster.back_door.roster().records) == 2
    assert not any(isinstance(e, MembersLost) for e in a.events)
    assert [node.session.follower.num_nodes_waiting for node in (a, b)] == [0, 0]


def test_new_leader_names_the_lost_leaders_host_from_the_history(cluster: SessionCluster):
    a, b = in_a_round(cluster, "a", "b")
    (decided,) = [event for event in a.events if isinstance(event, RoundDecided)]
    for entry in (b"[", b"7", json.dumps(decided.to_dict()).encode()):
        cluster.back_door.remember(entry, 600.0)
    a.over = True
    cluster.advance(40.0)
    assert b.session.follower.last_trouble.text == "lost: host-a (rank 0, silent)"


@pytest.mark.parametrize("are_dead", [True, False])
def test_many_silent_hosts_are_probed_in_batches_and_removed_only_if_dead(cluster: SessionCluster, are_dead):
    first, *others = in_a_round(cluster, *(f"n{number}" for number in range(71)), low=71)
    revision = cluster.register.revision

    for node in others:
        node.over = are_dead
        first.tell(PeerSilent(node.session.reporter.node_id, True))
    cluster.advance(4.5)

    assert len(cluster.back_door.roster().withdrawn) == (70 if are_dead else 0)
    assert are_dead or cluster.register.revision == revision + 2
    assert not cluster.register.probed_ids
