"""Calls of the store that fail, or whose answer is lost."""

from __future__ import annotations

import re
from itertools import pairwise
from typing import Any

import pytest

from rdzv_core.errors import (
    RendezvousConnectionError,
)
from rdzv_core.events import (
    RunClosed,
    StoreBack,
    StoreCrowded,
    StoreLost,
)
from rdzv_engine.machine.state.register import Closed, Register
from rdzv_engine.node.base.orders import (
    Abandon,
    Call,
    Leave,
    StateSeen,
)
from rdzv_engine.wire import encode_register
from tests.engine.node.sessions import SessionCluster, fields_of, in_a_round


def test_an_announcement_whose_answer_was_lost_is_made_again_with_a_higher_seq(cluster: SessionCluster):
    node = cluster.node("a", 2, 2)
    node.join()
    cluster.store.lose_answers(1)
    cluster.settle()
    cluster.advance(1.0)
    seqs = [call.args[1] for call in node.calls if call.name == "announce"]
    assert seqs == [1, 2]
    assert len(cluster.back_door.roster().records) == 1


def test_a_failed_keep_alive_is_tried_again_within_a_second(cluster: SessionCluster):
    (node,) = in_a_round(cluster, "a")
    cluster.advance(4.0)

    node.cut = True
    tries: list[float] = []
    node.before = lambda call: tries.append(cluster.now)
    cluster.advance(8.0)

    assert len(tries) >= 6
    assert max(b - a for a, b in pairwise(tries)) <= 1.0
    assert [type(e) for e in node.events if isinstance(e, StoreLost | StoreBack)] == [StoreLost]

    node.cut = False
    cluster.advance(1.0)
    (back,) = [e for e in node.events if isinstance(e, StoreBack)]
    assert 3.0 <= back.outage <= 9.0


def lose_the_race(_: Call) -> None:
    error = RendezvousConnectionError("Too many nodes write at once.")
    error.is_crowded = True
    raise error


def test_lost_races_are_reported_once_a_minute_and_do_not_hide_an_outage(cluster: SessionCluster):
    (node,) = in_a_round(cluster, "a")

    for _ in range(3):
        node.before = lose_the_race
        cluster.advance(6.0)
        node.before = lambda _: None
        cluster.advance(2.0)
    node.before = lose_the_race
    cluster.advance(6.0)

    node.before = lambda _: None
    node.cut = True
    cluster.advance(2.0)
    node.cut = False
    cluster.advance(2.0)

    kinds = [type(event) for event in node.events if isinstance(event, StoreCrowded | StoreLost | StoreBack)]
    assert kinds == [StoreCrowded, StoreLost, StoreBack]


@pytest.mark.parametrize("join_timeout", [20.0, 600.0])
def test_a_join_that_only_loses_races_does_not_call_the_store_unreachable(cluster: SessionCluster, join_timeout):
    node = cluster.node("a", 2, 2)
    node.before = lose_the_race
    joining = node.join(join_timeout)

    cluster.advance(310.0)

    assert re.search(r"backend of run 'job-7' (was|has been) too busy .* Too many nodes", str(joining.exception()))


def test_a_node_outlasts_an_outage_of_thousands_of_tries(cluster: SessionCluster):
    (node,) = in_a_round(cluster, "a", store_outage_timeout=3600.0)

    node.cut = True
    cluster.advance(2000.0)
    assert node.count().total() > 1100, "more than the exponent of a float can bear"

    node.cut = False
    cluster.advance(1.0)

    told = [e for e in node.events if isinstance(e, StoreLost | StoreBack)]
    assert [type(e) for e in told] == [StoreLost] * 34 + [StoreBack], "at once, and each minute"
    assert all(event.at_work for event in told[:-1])
    assert told[0].patience == 3600.0
    assert 3600.0 - 2000.0 <= told[33].patience <= 3600.0 - 33 * 60.0
    assert node.session.error_for_user is None


def test_store_lost_event_reports_the_remaining_retry_time(cluster: SessionCluster):
    node = cluster.node("a", 1, 2, connect_timeout=3600.0)
    node.cut = True
    node.join(timeout=90.0)
    cluster.advance(100.0)
    told = [(event.at_work, round(event.patience)) for event in node.events if isinstance(event, StoreLost)]
    assert told == [(False, 90), (False, 30)]


def test_a_store_that_was_never_reached_is_given_up_after_connect_timeout(cluster: SessionCluster):
    node = cluster.node("a", 1, 2, connect_timeout=60.0)
    node.cut = True
    joining = node.join(timeout=900.0)
    cluster.advance(59.0)
    assert not joining.done()
    cluster.advance(3.0)
    with pytest.raises(
        RendezvousConnectionError, match=r"longer than connect_timeout; the last cause: The cable is cut"
    ):
        joining.result(0)


def test_a_node_that_leaves_withdraws_although_it_cannot_read_the_register(cluster: SessionCluster):
    """Another version of this library may have written it meanwhile."""
    nodes = in_a_round(cluster, "a", "b")
    nodes[1].leave()
    nodes[1].tell(StateSeen(b"what is this?", "a token"))
    cluster.settle()
    cluster.advance(0.2)
    assert nodes[1].session.has_withdrawn
    assert nodes[1].over
    assert [entry.node_id for entry in cluster.back_door.roster().records] == ["a"]


def test_duplicate_push_does_not_postpone_a_pending_read(cluster: SessionCluster):
    """A keep-alive said that there is more, and the push of that was lost."""
    _, node = in_a_round(cluster, "a", "b")
    cluster.pushes = False
    known = cluster.back_door.get_state()
    closed = Closed(by="somebody", outcome="closed", reason="enough", at="noon")
    changed = Register(**{**fields_of(cluster.register), "revision": 99, "write_id": "x", "closed": closed})
    cluster.back_door.set_state(encode_register(changed), known[1])

    while not node.count()["keep_alive"]:
        cluster.advance(0.1)
    assert not [event for event in node.events if isinstance(event, RunClosed)]

    node.tell(StateSeen(*known))
    cluster.advance(0.3)
    assert [event.by for event in node.events if isinstance(event, RunClosed)] == ["somebody"]


def test_a_close_whose_answer_was_lost_is_found_and_not_repeated(cluster: SessionCluster):
    (node,) = in_a_round(cluster, "a")

    def lose(call: Call) -> None:
        if call.name == "set_state":
            node.before = lambda call: None
            cluster.store.lose_answers(1)

    node.before = lose
    promise = node.close()
    cluster.advance(1.0)
    assert promise.result(0) is True
    assert node.count()["set_state"] == 1
    assert cluster.register.closed.by == "a"


@pytest.mark.parametrize("message", [Leave("it is time", 2.0), Abandon()])
def test_a_node_whose_announcement_was_applied_but_not_answered_withdraws(cluster: SessionCluster, message: Any):
    node = cluster.node("a", 2, 2)
    node.join()
    cluster.store.lose_answers(1)
    cluster.settle()
    node.tell(message)
    cluster.advance(2.0)
    assert not cluster.back_door.roster().records


def test_each_join_has_the_whole_connect_timeout(cluster: SessionCluster):
    node = cluster.node("a", 1, 1, connect_timeout=60.0)
    node.cut = True
    first = node.join(timeout=900.0)
    cluster.advance(62.0)
    assert first.done()
    second = node.join(timeout=900.0)
    cluster.advance(50.0)
    assert not second.done()


def test_dead_nodes_of_this_host_are_withdrawn_even_if_the_first_try_fails(cluster: SessionCluster):
    for node in in_a_round(cluster, "a", "b", low=2):
        node.over = True  # killed
    again = cluster.node("c", 2, 2)
    again.dead = frozenset({"a", "b"})

    def fail_once(_: Call) -> None:
        again.before = lambda _: None
        raise RendezvousConnectionError("busy")

    again.before = fail_once
    again.join()
    cluster.advance(1.0)
    assert [entry.node_id for entry in cluster.back_door.roster().records] == ["c"]
