"""Nodes that finish, leave, or close the run."""

from __future__ import annotations

from concurrent.futures import Future

import pytest

from rdzv_core.events import (
    NodeLeft,
    RunClosed,
)
from rdzv_engine.machine.state.register import Register
from rdzv_engine.machine.state.report import Notice
from rdzv_engine.node.base.orders import (
    Call,
    Close,
    Finish,
)
from rdzv_engine.wire import decode_record, decode_register, encode_register
from tests.engine.node.sessions import SessionCluster, fields_of, in_a_round, slow_down


def test_close_is_abandoned_if_a_new_round_forms_before_its_write(cluster: SessionCluster):
    """The others form a round between its reading and its writing: then it is not its run to close."""
    a, _ = in_a_round(cluster, "a", "b")

    def others_go_on(call: Call) -> None:
        if call.name == "set_state":
            a.before = lambda call: None
            data, token = cluster.back_door.get_state()
            register = Register(**{**fields_of(decode_register(data)), "round": 2, "round_id": "r2", "revision": 50})
            cluster.back_door.set_state(encode_register(register), token)

    a.before = others_go_on
    promise = a.close()
    cluster.settle()
    assert promise.result(0) is False
    assert cluster.register.closed is None
    assert cluster.register.round == 2


def test_a_close_that_loses_a_race_for_the_same_round_is_made_again(cluster: SessionCluster):
    a, _ = in_a_round(cluster, "a", "b")

    def rewrite(call: Call) -> None:
        if call.name == "set_state":
            a.before = lambda call: None
            data, token = cluster.back_door.get_state()
            register = Register(
                **{**fields_of(decode_register(data)), "revision": 50, "announced_waiting_count": 1, "reason": "x"}
            )
            cluster.back_door.set_state(encode_register(register), token)

    a.before = rewrite
    promise = a.close()
    cluster.settle()
    assert promise.result(0) is True
    assert (cluster.register.closed.by, cluster.register.revision) == ("a", 51)


def test_only_the_node_that_has_given_notice_leaves_as_preempted(cluster: SessionCluster):
    a, b = in_a_round(cluster, "a", "b")
    b.tell(Notice(seconds=30, reason="its notice_command says so"))
    cluster.settle()
    for node in (a, b):
        node.leave()
    cluster.settle()
    kinds = {event.node_id: event.kind for _, event in cluster.events if isinstance(event, NodeLeft)}
    assert kinds == {"a": "other", "b": "preempted"}


def test_leaving_leader_records_its_own_loss_and_hands_over_the_lease(cluster: SessionCluster):
    a, b = in_a_round(cluster, "a", "b")
    began = cluster.now

    a.leave()
    cluster.settle()

    assert a.session.has_withdrawn
    assert a.over
    assert [call.name for call in a.calls][-3:] == ["set_state", "withdraw", "count"]
    assert cluster.register.announced_lost_count == 1
    assert b.session.follower.num_nodes_waiting == 1
    assert cluster.now == began, "nobody has waited for anything"

    cluster.advance(0.2)
    assert b.watches, "it leads now"


def test_the_end_of_a_run_is_logged_once_however_often_it_is_read(cluster: SessionCluster):
    a, b = in_a_round(cluster, "a", "b")
    a.close()
    cluster.settle()
    b.session.reporter.note("something else")
    b.close()
    cluster.advance(20.0)
    assert [[e.by for e in node.events if isinstance(e, RunClosed)] for node in (a, b)] == [["a"], ["a"]]


@pytest.mark.parametrize(("outcome", "seconds"), [("closed", 60.0), ("success", 330.0), ("failed", 330.0)])
def test_closed_register_expires_a_set_time_after_the_last_node_leaves(
    cluster: SessionCluster, outcome: str, seconds: float
):
    (a,) = in_a_round(cluster, "a", closed_ttl=60.0)
    a.tell(Close(outcome, "it is over", outcome != "closed", 5.0, Future()))
    cluster.settle()
    a.leave()

    cluster.advance(seconds - 1.0)
    assert cluster.register.closed is not None

    cluster.advance(2.0)
    assert cluster.register is None
    assert in_a_round(cluster, "b"), "and then the id is free"


def test_nodes_that_leave_together_need_few_calls_and_one_records_that_all_left(cluster: SessionCluster):
    leader, *nodes = in_a_round(cluster, *(f"n{number:02}" for number in range(40)))
    leader.leave()
    leader.go()
    for node in nodes:  # the store has each withdrawal before any node hears its answer
        cluster.back_door.withdraw(node.session.reporter.node_id, 1, 15.0)
        node.leave()
    first, *others = nodes

    def let_the_others_go(call: Call) -> None:
        while call.name == "page" and others:
            others.pop().go()

    first.before = let_the_others_go
    first.go()
    assert max(len(node.calls) for node in nodes[1:]) <= 4
    assert all(node.session.has_withdrawn for node in nodes)
    assert (cluster.register.announced_lost_count, cluster.register.reason) == (40, "all members have left")


def test_last_node_leaves_within_its_timeout_on_a_slow_store(cluster: SessionCluster):
    *others, last = in_a_round(cluster, *(f"n{number:02}" for number in range(40)))
    for node in others:
        node.leave()
        node.go()
    slow_down(cluster, last, 0.45)
    began = cluster.now
    last.leave()
    last.go()
    assert (last.over, last.session.has_withdrawn) == (True, True)
    assert cluster.now - began <= 2.0 + 0.45


def test_a_leader_withdraws_although_its_last_decision_took_all_the_time(cluster: SessionCluster):
    a, _ = in_a_round(cluster, "a", "b")
    slow_down(cluster, a, 3.0)
    a.leave()
    a.go()
    assert a.session.has_withdrawn
    assert cluster.back_door.roster().withdrawn == {"a"}


def test_finish_is_announced_once_and_cleared_by_a_new_join(cluster: SessionCluster):
    a, b = in_a_round(cluster, "a", "b")
    a.tell(Finish())
    cluster.settle()
    assert a.count() == {"announce": 1}
    assert decode_record(cluster.back_door.roster().records[0].record).is_done
    promise = a.join()
    b.join()
    cluster.advance(2.0)
    assert promise.result(0).assignment.round == 2
    assert not decode_record(cluster.back_door.roster().records[0].record).is_done
