"""What a node notes about the age of its job. Its launcher tells an accident from a shared mistake by that."""

from __future__ import annotations

from rdzv_core.errors import RendezvousConnectionError
from rdzv_engine.machine.news import JobAge
from tests.engine.node.sessions import SessionCluster, SessionNode, in_a_round


def age_of(node: SessionNode) -> JobAge:
    return node.session.follower.newcomer.job_age


def arrive(cluster: SessionCluster, name: str) -> SessionNode:
    node = cluster.node(name, 2, 2)
    node.join()
    cluster.settle()
    return node


def test_first_nodes_count_from_the_first_round_and_not_from_their_start(cluster):
    early = arrive(cluster, "early")
    cluster.advance(30)
    assert age_of(early) == JobAge()

    late = arrive(cluster, "late")
    formed_at = cluster.now
    cluster.advance(30)
    early.join()
    late.join()
    cluster.advance(30)

    assert cluster.register.round == 2
    assert age_of(early) == age_of(late) == JobAge(members_seen_at=formed_at)


def test_members_of_the_first_round_have_found_no_members_if_they_come_at_once(cluster):
    nodes = [cluster.node(name, 2, 2) for name in "abc"]
    for node in nodes:
        node.join()
    cluster.settle()

    assert [age_of(node) for node in nodes[:2]] == [JobAge(members_seen_at=cluster.now)] * 2


def test_replacement_finds_members_while_one_is_left(cluster):
    _, leaves = in_a_round(cluster, "a", "b", low=2)
    leaves.leave()
    cluster.advance(1)

    assert age_of(arrive(cluster, "c")) == JobAge(has_found_members=True, members_seen_at=cluster.now)


def test_replacements_of_all_members_count_from_their_own_round(cluster):
    for member in in_a_round(cluster, "a", "b", low=2):
        member.leave()
        cluster.advance(1)

    first = arrive(cluster, "c")
    cluster.advance(30)
    assert age_of(first) == JobAge(has_found_all_lost=True)

    arrive(cluster, "d")
    assert age_of(first) == JobAge(has_found_all_lost=True, members_seen_at=cluster.now)


def test_next_job_does_not_take_the_ended_one_for_its_own(cluster):
    members = in_a_round(cluster, "a", "b", low=2)
    members[0].close()
    cluster.advance(1)
    for member in members:
        member.leave()
    cluster.advance(1)

    nodes = [arrive(cluster, name) for name in "cd"]
    cluster.advance(5)

    assert cluster.register.closed is None
    for age in map(age_of, nodes):
        assert age == JobAge(members_seen_at=age.members_seen_at)
        assert cluster.now - 5 <= age.members_seen_at <= cluster.now


def test_newcomer_that_may_only_read_the_store_has_seen_no_job(cluster):
    def refuse_writes(call):
        if call.name == "announce":
            raise RendezvousConnectionError("Permission denied.", permanent=True)

    in_a_round(cluster, "a", "b", low=2)
    refused = cluster.node("c", 2, 2)
    refused.before = refuse_writes
    join = refused.join()
    cluster.advance(10)

    assert isinstance(join.exception(0), RendezvousConnectionError)
    assert age_of(refused) == JobAge()
