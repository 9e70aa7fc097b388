"""A push that is older than the leader's own read must lose no member, and must not slow down a true loss (rule 3)."""

from __future__ import annotations

import pytest

from rdzv_core.backend import Roster
from rdzv_engine.node.base.orders import RosterSeen
from tests.engine.node.sessions import SessionCluster, SessionNode, in_a_round, slow_down


def informed_leader(cluster: SessionCluster) -> SessionNode:
    """Return a leader that has waited for a second node for more than a TTL."""
    leader = cluster.node("a", 2, 2)
    leader.join()
    cluster.advance(31)
    return leader


def join_without_pushes(cluster: SessionCluster, leader: SessionNode) -> SessionNode:
    """Return a new member that only the leader's own read has found."""
    leader.watches = False
    member = cluster.node("b", 2, 2)
    member.join()
    cluster.advance(10.5)
    assert cluster.register.round == 1

    leader.count()
    return member


def push(cluster: SessionCluster, leader: SessionNode, roster: Roster) -> None:
    leader.tell(RosterSeen(roster, cluster.now))
    cluster.settle()


@pytest.mark.parametrize("has_tombstone", [False, True])
def test_a_push_from_before_a_member_came_does_not_lose_it(cluster, has_tombstone):
    leader = informed_leader(cluster)
    if has_tombstone:  # as after a job with another run key
        cluster.back_door.withdraw("b", 0, 60)
    without_member = cluster.back_door.roster()
    join_without_pushes(cluster, leader)

    push(cluster, leader, without_member)

    assert (cluster.register.round, cluster.register.announced_lost_count) == (1, 0)


def test_each_late_push_is_checked_until_one_shows_the_member(cluster):
    leader = informed_leader(cluster)
    without_member = cluster.back_door.roster()
    join_without_pushes(cluster, leader)

    push(cluster, leader, without_member)
    push(cluster, leader, without_member)

    assert cluster.register.announced_lost_count == 0


def test_a_push_with_the_record_from_before_a_members_return_does_not_count_as_showing_it(cluster):
    leader = informed_leader(cluster)
    leader.watches = False
    cluster.back_door.announce("b", 0, b"from its first arrival", 60, lead=False)
    first_arrival = cluster.back_door.roster()
    cluster.back_door.withdraw("b", 0, 60)
    between_arrivals = cluster.back_door.roster()
    join_without_pushes(cluster, leader)

    push(cluster, leader, first_arrival)
    push(cluster, leader, between_arrivals)

    assert cluster.register.announced_lost_count == 0


def test_a_member_that_leaves_before_any_push_shows_it_is_lost_after_one_read(cluster):
    leader = informed_leader(cluster)
    member = join_without_pushes(cluster, leader)
    member.leave()
    cluster.settle()

    push(cluster, leader, cluster.back_door.roster())

    assert (cluster.register.announced_lost_count, leader.count()["roster"]) == (1, 1)


def test_a_member_that_a_late_push_has_shown_is_lost_without_a_read(cluster):
    leader = informed_leader(cluster)
    member = join_without_pushes(cluster, leader)
    push(cluster, leader, cluster.back_door.roster())
    member.leave()
    cluster.settle()

    push(cluster, leader, cluster.back_door.roster())

    assert (cluster.register.announced_lost_count, leader.count()["roster"]) == (1, 0)


def test_slow_reads_delay_neither_a_loss_nor_the_next_round(cluster):
    leader, stays, leaves = in_a_round(cluster, "a", "b", "c")
    slow_down(cluster, leader, 7.0, only="roster")

    leaves.leave()
    cluster.settle()
    assert cluster.register.announced_lost_count == 1

    leader.join()
    stays.join()
    cluster.advance(0.6)
    assert (cluster.register.round, leader.count()["roster"]) == (2, 0)
