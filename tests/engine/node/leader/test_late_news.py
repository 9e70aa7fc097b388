"""News that comes late, or from a store that lags, must not replace what is newer."""

from __future__ import annotations

from dataclasses import replace

from rdzv_engine.machine.state.register import Closed, next_revision, page_index
from rdzv_engine.node.base.orders import Connected, RosterSeen, StateSeen, WorkersPaced
from rdzv_engine.wire import encode_register
from tests.engine.node.sessions import in_a_round


def test_a_slow_leader_does_not_use_the_pages_of_other_members(cluster):
    leader, leaves, comes = (cluster.node(name, 2, 2) for name in "abc")

    def replace_a_node(call):
        if call.name == "publish" and not leaves.over:
            cluster.now += 3
            leaves.leave()
            leaves.go()
            comes.join()
            comes.go()

    leader.before = replace_a_node
    leader.join()
    cluster.advance(0.1)
    leaves.join()
    cluster.advance(10)
    assert (cluster.register.round, [*leader.session.lease.term.members.rank_by_id]) == (1, ["a", "c"])


def test_page_index_of_a_node_id_is_stable():
    assert [page_index(node_id, 1000) for node_id in ("a", "abc", "123456789")] == [907, 578, 262]  # by CRC-32


def test_a_leader_keeps_the_newer_of_two_records_of_one_round(cluster):
    leader, member = in_a_round(cluster, "a", "b")
    rosters = []
    for pace in (1.0, 2.0):
        member.tell(WorkersPaced(pace))
        cluster.settle()
        rosters.append(cluster.back_door.roster())

    term = leader.session.lease.term
    term.take_pushed_roster(rosters[0], cluster.now + 1)
    assert term.records[1].report.pace_seconds == 2.0


def test_a_leader_ignores_a_roster_from_before_its_last_one(cluster):
    leader, member = in_a_round(cluster, "a", "b")
    old = cluster.back_door.roster()
    member.leave()
    cluster.settle()

    term = leader.session.lease.term
    term.take_pushed_roster(old, cluster.now - 1)
    assert [record.node_id for record in term.records] == ["a"]


def test_stale_roster_push_does_not_drop_a_live_member(cluster):
    leader, _, leaves = in_a_round(cluster, "a", "b", "c")
    cluster.advance(30)
    leaves.leave()
    leader.join()
    cluster.advance(4)

    roster = cluster.back_door.roster()
    leader.tell(RosterSeen(replace(roster, version=None, records=roster.records[:1]), cluster.now))
    cluster.advance(0.9)
    assert cluster.register.round == 1, "the workers of b still run"


def test_a_late_connection_to_the_last_round_does_not_complete_the_next(cluster):
    (node,) = in_a_round(cluster, "a")
    old_id = cluster.register.round_id
    node.connects = False
    join = node.join()
    cluster.advance(2)

    node.tell(Connected(old_id, "old store", None))
    node.tell(Connected(cluster.register.round_id, "new store", None))
    cluster.settle()
    assert join.result(0).store == "new store"


def test_a_late_push_does_not_take_a_restart_back(cluster):
    _, member = in_a_round(cluster, "a", "b")
    replica, old = member.session.replica, cluster.back_door.get_state()
    replica.adopt(encode_register(next_revision(cluster.register, "w", is_restart_ordered=True)), "newer")
    replica.take_push(StateSeen(*old))
    assert (replica.last_seen.is_restart_ordered, replica.is_read_due) == (True, True)


def test_a_peer_confirms_a_restart_that_came_just_before_the_store_went(cluster):
    _, member = in_a_round(cluster, "a", "b")
    replica, restart = member.session.replica, next_revision(cluster.register, "w", is_restart_ordered=True)
    replica.take_push(StateSeen(encode_register(restart), "newer"))
    replica.take_from_peer(restart)
    assert replica.believe_peers()


def test_the_newest_register_of_the_peers_counts_in_any_order(cluster):
    _, member = in_a_round(cluster, "a", "b")
    older = next_revision(cluster.register, "w1")
    replica = member.session.replica
    replica.take_from_peer(next_revision(older, "w2", is_restart_ordered=True))
    replica.take_from_peer(older)
    assert (replica.believe_peers(), replica.last_seen.is_restart_ordered) == (True, True)


def test_a_close_by_hand_outlasts_a_failover_to_another_round(cluster):
    (node,) = in_a_round(cluster, "a")
    replica = node.session.replica
    closed = next_revision(cluster.register, "w", closed=Closed(by="ann", outcome="closed", reason="enough", at="noon"))
    replica.adopt(encode_register(closed), "old primary")
    replica.remember_if_own_job()
    replica.adopt(encode_register(replace(cluster.register, round_id="another")), "new primary")
    assert replica.own_job_register == closed
