"""When a leader keeps its lease, and when it gives it up."""

from __future__ import annotations

import pytest

from rdzv_core.errors import (
    RendezvousConnectionError,
    RendezvousStateError,
)
from rdzv_engine.node.base.orders import (
    Call,
)
from tests.engine.node.sessions import SessionCluster, in_a_round


def test_leader_gives_up_the_lease_at_once_after_an_internal_error(cluster: SessionCluster):
    a, b = in_a_round(cluster, "a", "b")
    assert a.watches
    a.session.handle_fault(ZeroDivisionError())
    a.steps, a.sleeps_until = a.session.run(), cluster.now
    cluster.advance(0.3)
    assert b.watches
    assert not a.watches


def test_a_leader_that_cannot_write_lets_another_try(cluster: SessionCluster):
    a, b = in_a_round(cluster, "a", "b")

    def refuse(call: Call) -> None:
        if call.name == "set_state":
            raise RendezvousConnectionError("No answer.", maybe_applied=False)

    a.before = refuse
    b.join()
    cluster.advance(6.0)
    assert [call.kwargs["lead"] for call in a.calls if call.name in ("keep_alive", "announce")][-1] is False
    assert b.watches
    assert not a.watches


def test_leader_with_minority_settings_steps_down_and_gets_an_error(cluster: SessionCluster):
    odd = cluster.node("odd", 3, 3)
    refused = odd.join()
    cluster.settle()
    nodes = [cluster.node(name, 2, 2) for name in "ab"]
    joins = [node.join() for node in nodes]
    cluster.advance(6.0)
    assert {promise.result(0).assignment.member_count for promise in joins} == {2}
    with pytest.raises(RendezvousStateError, match=r"nodes 2:2.*nodes 3:3"):
        refused.result(0)
    assert any("does not lead for 15 s: most nodes use other settings" in line for line in odd.session.reporter.story)


def test_an_idle_leader_keeps_the_lease_if_it_wakes_a_little_late(cluster: SessionCluster):
    a, _ = in_a_round(cluster, "a", "b")
    cluster.advance(3.0)
    cluster.now += 5.01
    cluster.advance(1.0)
    assert a.watches
