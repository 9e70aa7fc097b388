"""Nodes that are still there after their job has ended."""

from __future__ import annotations

from concurrent.futures import Future

import pytest

from rdzv_core.errors import (
    RendezvousClosedError,
)
from rdzv_engine.machine.state.rules import Policy
from rdzv_engine.node.base.orders import (
    Close,
)
from tests.engine.node.sessions import SessionCluster, SessionNode, in_a_round

SLOW_LEAVERS = {"policy": Policy(last_call_seconds=1.0, regroup_seconds=0.5, leave_timeout=30.0)}


def closed_by_hand(node: SessionNode) -> Future:
    return node.tell(Close("closed", "set_closed() was called", False, 5.0, Future())).promise


def one_closes_and_another_starts_the_job_again(
    cluster: SessionCluster, outcome: str
) -> tuple[SessionNode, SessionNode]:
    """Of two members one ends the job and leaves; the answer is the other, and the first node of the next life."""
    closer, stays = in_a_round(cluster, "a", "b", **SLOW_LEAVERS)
    stays.cut = outcome == "cut off"
    closer.tell(Close("failed" if stays.cut else outcome, "it is over", True, 5.0, Future()))
    cluster.settle()
    closer.leave()
    newcomer = cluster.node("c", 1, 2, **SLOW_LEAVERS)
    joining = newcomer.join()
    cluster.advance(60.0)
    assert joining.result(0).assignment.member_count == 1
    stays.cut = False
    cluster.advance(6.0)
    return stays, newcomer


@pytest.mark.parametrize("outcome", ["failed", "cut off"])
def test_a_member_of_a_failed_job_does_not_join_the_job_that_was_started_again(cluster: SessionCluster, outcome: str):
    stays, newcomer = one_closes_and_another_starts_the_job_again(cluster, outcome)
    assert stays.session.follower.num_nodes_waiting == 1, "it is told to stop its workers"
    refused = stays.join()
    cluster.advance(60.0)
    with pytest.raises(RendezvousClosedError):
        refused.result(0)
    assert newcomer.session.follower.num_nodes_waiting == 0


def test_a_member_that_still_finishes_a_job_that_succeeded_is_left_alone(cluster: SessionCluster):
    stays, newcomer = one_closes_and_another_starts_the_job_again(cluster, "success")
    assert (stays.session.follower.num_nodes_waiting, newcomer.session.follower.num_nodes_waiting) == (0, 0)
    newcomer.leave()
    next_one = cluster.node("d", 1, 2, **SLOW_LEAVERS).join()
    cluster.advance(60.0)
    assert next_one.result(0).assignment.member_count == 1, "the next leader does not take it for a newcomer"


def test_dropped_member_is_told_to_stop_even_after_the_others_succeed(
    cluster: SessionCluster,
):
    stays, *others = in_a_round(
        cluster, "a", "b", "c", policy=Policy(last_call_seconds=1.0, regroup_seconds=0.5, leave_timeout=3.0)
    )
    for node in others:
        node.join()
    cluster.advance(10.0)
    assert cluster.register.round == 2

    others[0].close()
    cluster.advance(1.0)

    assert cluster.register.closed.outcome == "success"
    assert stays.session.follower.num_nodes_waiting == 1


def test_a_run_can_be_closed_by_hand_after_its_job_has_ended(cluster: SessionCluster):
    (a,) = in_a_round(cluster, "a")
    a.close()
    cluster.settle()
    assert closed_by_hand(a)
    cluster.settle()
    a.leave()
    late = cluster.node("late").join()
    cluster.advance(3.0)
    with pytest.raises(RendezvousClosedError):
        late.result(0)


def test_closed_run_expires_even_if_the_closing_node_is_killed(cluster: SessionCluster):
    closer = cluster.node("c", closed_ttl=60.0)
    closed_by_hand(closer)
    cluster.settle()
    closer.over = True
    cluster.advance(61.0)
    assert cluster.register is None
