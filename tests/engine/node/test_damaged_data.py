"""A store whose data is missing, unreadable or false."""

from __future__ import annotations

from concurrent.futures import Future
from typing import Any

import pytest

from rdzv_core.errors import (
    RendezvousStateError,
)
from rdzv_core.events import (
    NodeSuperseded,
    RecordIgnored,
    RoundGivenUp,
    StoreUnreadable,
)
from rdzv_engine.machine.state.record import Claim, Record
from rdzv_engine.node.base.orders import (
    Call,
    Look,
)
from rdzv_engine.wire import decode_record, encode_record
from tests.engine.node.sessions import RUN, SessionCluster, in_a_round


def test_an_emptied_store_is_restored_without_a_restart(cluster: SessionCluster):
    nodes = in_a_round(cluster, "a", "b", "c")
    before = cluster.register

    cluster.store.wipe()
    cluster.advance(6.0)

    after = cluster.register
    assert (after.life, after.round_id, after.rank_0_address) == (before.life, before.round_id, before.rank_0_address)
    assert after.revision >= before.revision
    assert after.write_id != before.write_id
    records = [decode_record(entry.record) for entry in cluster.back_door.roster().records]
    assert {record.claim.round_id for record in records} == {before.round_id}

    cluster.advance(60.0)
    assert [node.session.follower.num_nodes_waiting for node in nodes] == [0, 0, 0]
    assert cluster.back_door.page(before.round_id, 0) is not None, "who once led has kept the pages"


def test_a_former_leader_restores_lost_pages(cluster: SessionCluster):
    a, b = in_a_round(cluster, "a", "b")
    pages = cluster.store._runs[RUN].pages
    before = {group: held.pages for group, held in pages.items()}

    pages.clear()
    a.deaf = True
    a.backend.keep_alive("a", 1, 15.0, lead=False)  # the lease is free, and b, which never saw the pages, takes it
    cluster.advance(0.5)
    assert b.watches
    assert cluster.register.asks_for_claims

    cluster.advance(6.0)
    assert {group: held.pages for group, held in pages.items()} == before
    assert a.count()["publish"] == 1

    cluster.advance(30.0)
    assert a.count()["publish"] == 0
    assert [node.session.follower.num_nodes_waiting for node in (a, b)] == [0, 0]


def test_members_reconfirm_their_round_if_the_pages_are_lost_for_good(cluster: SessionCluster):
    nodes = in_a_round(cluster, "a", "b", "c")
    cluster.store._runs[RUN].pages.clear()
    nodes[0].cut = True  # the only one that ever led
    cluster.advance(40.0)
    assert cluster.register.asks_for_claims
    records = [decode_record(entry.record) for entry in cluster.back_door.roster().records]
    claims = {(record.node_id, record.claim.round_id) for record in records}
    assert claims == {(name, cluster.register.round_id) for name in "bc"}
    assert [node.session.follower.num_nodes_waiting for node in nodes[1:]] == [1, 1], "and a is missing"


def test_node_from_before_a_store_wipe_learns_that_a_new_job_replaced_it(cluster: SessionCluster):
    (old,) = in_a_round(cluster, "old")
    old.cut = True
    cluster.store.wipe()
    cluster.settle()
    (_,) = in_a_round(cluster, "new")
    life = cluster.register.life

    old.cut = False
    cluster.advance(6.0)
    assert old.session.follower.num_nodes_waiting == 1
    assert any(isinstance(e, NodeSuperseded) for e in old.events)
    assert cluster.register.life == life

    promise = old.close()
    cluster.settle()
    assert promise.result(0) is False
    assert cluster.register.closed is None


def test_node_with_a_missing_page_gives_up_the_round_and_joins_the_next(cluster: SessionCluster):
    a, b = cluster.node("a", 2, 2), cluster.node("b", 2, 2)
    joined = a.join()
    cluster.settle()

    def evict(call: Call) -> None:
        if call.name == "page":
            cluster.store._runs[RUN].pages.clear()

    b.before = evict
    waiting = b.join()
    cluster.advance(2.9)
    assert 10 <= b.count()["page"] <= 16, "it looks again and again, and not all the time"
    assert not waiting.done()
    cluster.advance(0.2)
    assert joined.result(0).assignment.round == 1
    (given_up,) = [e for e in b.events if isinstance(e, RoundGivenUp)]
    assert "page of round 1 was missing for 3.0 s" in given_up.reason
    assert a.session.follower.num_nodes_waiting == 1
    b.before = lambda call: None
    again = a.join()
    cluster.advance(1.0)
    assert waiting.result(0).assignment.round == again.result(0).assignment.round == 2


def test_node_waits_out_a_tombstone_with_a_higher_seq_without_flooding_the_store(cluster: SessionCluster):
    """A store that was rolled back, or a clock of seqs that was: the node cannot be heard until it has expired."""
    (a,) = in_a_round(cluster, "a")
    cluster.back_door.withdraw("a", 99, 15.0)
    cluster.advance(30.0)
    assert [entry.node_id for entry in cluster.back_door.roster().records] == ["a"]
    assert a.session.follower.num_nodes_waiting == 0
    assert a.count()["announce"] <= 90


def test_unreadable_or_mislabelled_records_are_ignored(cluster: SessionCluster):
    cluster.back_door.announce("x", 1, b"\x80 not ours", 60.0)
    z = Record(node_id="z", seq=1, addr="h", pid=1, local_id=0, min_nodes=2, max_nodes=4)
    cluster.back_door.announce("y", 1, encode_record(z), 60.0)

    a, b = cluster.node("a", 2, 4), cluster.node("b", 2, 4)
    joins = [a.join(), b.join()]
    cluster.settle()
    cluster.back_door.keep_alive("x", 1, 60.0, lead=False)  # whoever announced first holds the lease
    cluster.advance(3.0)

    assert {promise.result(0).assignment.member_count for promise in joins} == {2}
    told = {event.ignored: event.reason for event in (*a.events, *b.events) if isinstance(event, RecordIgnored)}
    assert "cannot be read" in told["x"]
    assert told["y"] == "It says that it is node 'z'."


@pytest.mark.parametrize("lie", [{"last_left_round": 2**53 - 1}, {"claim": Claim(round=2**53 - 1, round_id="x")}])
def test_a_node_that_says_it_was_in_an_impossible_round_is_ignored(cluster: SessionCluster, lie: dict[str, Any]):
    forged = Record(node_id="x", seq=1, addr="h", pid=1, local_id=0, min_nodes=2, max_nodes=4, **lie)
    cluster.back_door.announce("x", 1, encode_record(forged), 900.0, lead=False)
    nodes = in_a_round(cluster, "a", "b", low=2)
    assert [node.session.follower.stage.assignment.round for node in nodes] == [1, 1]
    told = [event.reason for node in nodes for event in node.events if isinstance(event, RecordIgnored)]
    assert told == ["It says that it was in round 9007199254740991; the run is in round 0."]


def test_an_unreadable_register_fails_each_call(cluster: SessionCluster):
    (a,) = in_a_round(cluster, "a")
    cluster.store.poke(RUN, b"not ours")

    look = a.tell(Look(5.0, Future())).promise
    close = a.close()
    cluster.advance(1.0)

    for promise in (look, close):
        with pytest.raises(RendezvousStateError, match="register in the backend cannot be read"):
            promise.result(0)
    assert a.session.follower.num_nodes_waiting == 0, "its workers go on"

    a.leave()
    cluster.advance(3.0)
    assert a.session.has_withdrawn
    assert a.over


@pytest.mark.parametrize("pushes", [True, False])
def test_each_member_warns_of_an_unreadable_register_once_in_a_round(cluster: SessionCluster, pushes: bool):
    nodes = in_a_round(cluster, "a", "b")
    cluster.pushes = pushes
    for number in (1, 2):
        assert cluster.register.round == number
        readable = cluster.store.peek(RUN)
        cluster.store.poke(RUN, b"not ours")
        cluster.advance(200.0)
        for node in nodes:
            warnings = [event for event in node.events if isinstance(event, StoreUnreadable)]
            assert len(warnings) == number
            assert "register in the backend cannot be read" in warnings[-1].log_line
            assert node.session.follower.num_nodes_waiting == 0, "its workers go on"

        cluster.store.poke(RUN, readable)
        cluster.advance(10.0)
        for node in nodes:
            node.join()
        cluster.advance(30.0)


def test_a_new_node_gets_an_error_for_an_unreadable_register_and_no_warning(cluster: SessionCluster):
    cluster.store.poke(RUN, b"not ours")
    node = cluster.node("a")
    joined = node.join()
    cluster.advance(10.0)
    assert isinstance(joined.exception(0), RendezvousStateError)
    assert not any(isinstance(event, StoreUnreadable) for event in node.events)


def test_a_node_that_closes_an_old_round_after_a_loss_of_data_does_not_end_the_newer_one(cluster: SessionCluster):
    old, survivor = in_a_round(cluster, "old", "survivor")
    old.cut = True
    survivor.join()
    cluster.advance(40.0)
    assert cluster.register.round == 2

    cluster.store.wipe()
    old.cut, survivor.cut = False, True
    old.close()
    cluster.advance(2.0)
    assert (cluster.register.round, cluster.register.closed.by) == (1, "old")

    old.leave()
    survivor.cut = False
    cluster.advance(6.0)
    assert (cluster.register.round, cluster.register.closed) == (2, None)
    assert survivor.session.follower.news.closed is None
