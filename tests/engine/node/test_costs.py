"""How many calls of the store a round costs, and a job that just runs."""

from __future__ import annotations

from rdzv_engine.machine.state.register import Register
from rdzv_engine.node.base.orders import (
    WorkersEnded,
)
from rdzv_engine.wire import decode_record, encode_register
from tests.engine.node.sessions import SessionCluster, fields_of, in_a_round


def test_the_first_round_costs_a_follower_an_announcement_and_a_page(cluster: SessionCluster):
    nodes = [cluster.node(f"n{i:02}", 1, 20) for i in range(20)]
    joins = [node.join() for node in nodes]
    cluster.settle()
    assert all(promise.done() for promise in joins)
    for node in nodes[1:]:
        assert node.count() == {"announce": 1, "page": 1}
    leader = nodes[0].count()
    assert leader["publish"] == 1
    assert leader["set_state_for"] == leader["set_state"] == 1, "the round, and its store"
    assert leader.total() <= 6 + 1


def test_a_follower_whose_page_was_slow_reads_the_register_again(cluster: SessionCluster):
    leader, follower = cluster.node("a", 2, 2), cluster.node("b", 2, 2)
    follower.before = lambda call: setattr(cluster, "now", cluster.now + (call.name == "page"))
    leader.join()
    follower.join()
    cluster.settle()
    assert [call.name for call in follower.calls] == ["announce", "page", "get_state"]


def test_a_later_round_costs_no_more_than_six_commands(cluster: SessionCluster):
    nodes = in_a_round(cluster, *(f"n{i:02}" for i in range(20)))
    joins = [node.join() for node in nodes]
    cluster.settle()
    assert all(promise.result(0).assignment.round == 2 for promise in joins)
    counts = [node.count() for node in nodes]
    for count in counts[1:]:
        assert count["announce"] == 1
        assert count.total() <= 6
    assert counts[0].total() <= 12


def test_a_running_job_costs_only_one_keep_alive_per_interval(cluster: SessionCluster):
    nodes = in_a_round(cluster, "a", "b", "c")
    cluster.advance(100.0)
    for node in nodes:
        calls = node.count()
        assert set(calls) == ({"keep_alive", "roster"} if node.watches else {"keep_alive"}), (
            "a leader looks whether all is well"
        )
        assert 19 <= calls["keep_alive"] <= 21
        assert calls["roster"] <= calls["keep_alive"]


def test_lost_push_delays_an_update_by_one_keep_alive_interval(cluster: SessionCluster):
    nodes = in_a_round(cluster, "a", "b")
    cluster.pushes = False
    nodes[1].join()
    cluster.advance(0.1)
    cluster.changes.clear()

    cluster.back_door.set_state(
        encode_register(
            Register(
                **{
                    **fields_of(cluster.register),
                    "revision": 99,
                    "write_id": "x",
                    "announced_waiting_count": 1,
                    "reason": "come",
                }
            )
        ),
        cluster.back_door.get_state()[1],
    )
    assert nodes[0].session.follower.num_nodes_waiting == 0

    cluster.advance(5.3)
    assert nodes[0].session.follower.num_nodes_waiting == 1


def test_reporting_the_last_step_costs_no_extra_store_call(cluster: SessionCluster):
    (node,) = in_a_round(cluster, "a")
    node.tell(WorkersEnded(7))
    cluster.settle()
    node.join()
    cluster.advance(1.0)
    assert node.count()["announce"] == 1
    assert decode_record(cluster.back_door.roster().records[0].record).report.highest_last_step == 7


def test_a_leader_needs_no_push_to_open_the_store_of_its_own_round(cluster: SessionCluster):
    cluster.pushes = False
    cluster.node("a").join()
    cluster.settle()
    assert cluster.register.rank_0_address is not None
