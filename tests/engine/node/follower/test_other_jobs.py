"""One run never trains twice, and no other job ends a healthy one on a guess (rules 10, 13 and 20)."""

from __future__ import annotations

from contextlib import nullcontext
from dataclasses import replace
from unittest.mock import Mock

import pytest

from rdzv_core.errors import RendezvousClosedError, RendezvousConnectionError, RendezvousStateError
from rdzv_core.events import RunClosed, StoreLost
from rdzv_engine.history.entries import JobStopped, encode_event
from rdzv_engine.machine.state.jobs import Job
from rdzv_engine.machine.state.record import FAILS_AT_LOSS_ATTRIBUTE
from rdzv_engine.node.base.orders import Leave, StateSeen
from rdzv_engine.runs.live_jobs import read_jobs
from rdzv_engine.runtime.clock import Clock
from rdzv_engine.runtime.signed import SignedBackend
from tests.engine.node.sessions import RUN, SessionCluster, SessionNode
from tests.engine.node.successive_jobs import end, rounds, running, start

with_two_keys = pytest.mark.parametrize(("first", "then"), [("one", "two"), ("one", ""), ("", "two")])


def cut(nodes: list[SessionNode], *, off: bool = True) -> None:
    for node in nodes:
        node.cut = off


def work(nodes: list[SessionNode]) -> set[bool]:
    return {
        node.session.follower.stage.member_assignment is not None and not node.session.follower.num_nodes_waiting
        for node in nodes
    }


@with_two_keys
@pytest.mark.parametrize("size", [1, 3])
def test_a_job_that_wakes_beside_a_successor_with_another_key_stops_and_says_why(first, then, size):
    cluster, old = running("aaa", 3, key=first)
    cut(old)
    new = start(cluster, "a" * size, size, key=then)
    cluster.advance(70)
    before = cluster.store.peek(RUN)

    cut(old, off=False)
    cluster.advance(5)

    assert (work(old), work(new), cluster.store.peek(RUN)) == ({False}, {True}, before)
    for node in old:
        news = node.session.follower.news
        assert news.is_left_behind, "its workers would get time to overwrite a checkpoint"
        assert "another run key" in news.reason

    for node in new:  # the records of the old nodes may be the majority
        node.joined = node.join()
    again = old[0].join()
    cluster.advance(5)
    assert rounds(new) == {2}
    assert isinstance(again.exception(0), RendezvousClosedError)


@with_two_keys
def test_a_stray_node_with_another_key_does_not_end_a_job_that_is_cut_off(first, then):
    cluster, old = running(key=first)
    cut(old)
    (stray,) = start(cluster, "a", key=then)
    cluster.advance(100)
    cut(old, off=False)
    cluster.advance(40)
    assert work(old) == {True}
    assert isinstance(stray.joined.exception(0), RendezvousStateError)


@with_two_keys
@pytest.mark.parametrize("way", ["a failover", "a late push"])
def test_the_register_of_the_job_before_does_not_stop_a_job(first, then, way):
    cluster, old = running(key=first)
    end(cluster, old, "left")
    snapshot, new = cluster.store.snapshot(), start(cluster, "aa", key=then)
    push = StateSeen(*new[0].backend.get_state())
    cluster.advance(20)
    cluster.store.restore(snapshot) if way == "a failover" else new[0].tell(push)
    cluster.advance(40)
    assert work(new) == {True}


def test_data_that_is_no_register_does_not_stop_a_job():
    cluster, nodes = running(key="one")
    cluster.store.poke(RUN, b"of another program")
    cluster.advance(40)
    assert work(nodes) == {True}


@with_two_keys
def test_stale_node_count_does_not_block_a_new_job(first, then):
    cluster, old = running(key=first)
    end(cluster, old, "killed")
    new = start(cluster, "aa", key=then)
    for node in new:
        node.backend.count = lambda: 2
    cluster.advance(62)
    assert rounds(new) == {1}


def test_a_job_with_a_new_key_waits_for_the_slow_nodes_of_one_that_has_ended():
    cluster, old = running(key="one")
    old[0].close()
    new = start(cluster, "aa", key="two")
    cluster.advance(30)
    end(cluster, old, "left")
    cluster.advance(2)
    assert rounds(new) == {1}


@pytest.mark.parametrize("first", ["one", ""])
def test_a_job_that_begins_while_the_store_is_away_does_not_end_one_that_returns_later(first):
    cluster, old = running(key=first)
    cut(old)
    cluster.store.wipe(RUN)
    new = start_in_outage(cluster, key="two")
    cluster.advance(6)
    cut(old, off=False)
    cluster.advance(60)
    assert work(old) == {True}
    assert all(isinstance(node.joined.exception(0), RendezvousStateError) for node in new)


@pytest.mark.parametrize(("key", "seconds"), [("", 2), ("two", 12)])
def test_a_job_that_begins_in_an_outage_meets_soon_and_without_a_key_at_once(key, seconds):
    new = start_in_outage(cluster := SessionCluster(), key=key)
    cluster.advance(seconds)
    assert rounds(new) == {1}


def start_in_outage(cluster: SessionCluster, key: str) -> list[SessionNode]:
    nodes = start(cluster, "aa", key=key, is_cut=True)
    cluster.advance(3)
    cut(nodes, off=False)
    return nodes


STRANGERS = {
    "another size": ({}, "a", {"size": 1}),
    "faster keep-alives": ({}, "aa", {"interval": 0.5}),
    "another command": ({"typed": True}, "bb", {"typed": True}),
    "another key": ({"key": "one"}, "aa", {"key": "two"}),
    "no key": ({"key": "one"}, "aa", {}),
}


@pytest.mark.parametrize(("first", "commands", "then"), STRANGERS.values(), ids=STRANGERS)
@pytest.mark.parametrize("trouble", ["restarts empty", "is away for long"])
def test_waiting_job_cannot_take_over_the_run_by_reconnecting_first(first, commands, then, trouble):
    cluster, old = running(**first)
    new = start(cluster, commands, **then)
    cluster.advance(3)

    cut(old + new)
    cluster.store.wipe(RUN) if trouble == "restarts empty" else cluster.advance(100)

    cut(new, off=False)
    cluster.advance(6)
    cut(old, off=False)
    cluster.advance(60)

    assert work(old) == {True}
    assert all(isinstance(node.joined.exception(0), RendezvousStateError) for node in new)


@pytest.mark.parametrize(("first", "commands", "then"), STRANGERS.values(), ids=STRANGERS)
def test_waiting_job_gets_the_run_if_nobody_restores_the_wiped_register(first, commands, then):
    cluster, old = running(**first)
    new = start(cluster, commands, **then)
    cluster.advance(3)
    end(cluster, old, "killed")
    cluster.store.wipe(RUN)
    cluster.advance(15)
    assert rounds(new) == {1}


@pytest.mark.parametrize(("theirs", "own"), [("", ""), ("one", "one"), ("one", "two"), ("one", ""), ("", "two")])
@pytest.mark.parametrize(
    ("state", "is_there"), [("waits", True), ("runs", True), ("suspended", True), ("left", False), ("success", False)]
)
def test_read_jobs_finds_a_job_with_any_run_key_until_it_has_left(theirs, own, state, is_there):
    cluster, nodes = running("a" if state == "waits" else "aa", typed=True, key=theirs)
    if state not in ("waits", "runs"):
        end(cluster, nodes, state)
    cluster.advance(30)
    found = read_jobs(SignedBackend(cluster.back_door, RUN, own) if own else cluster.back_door, Job())
    assert [job.master_port for job in found] == [1] * is_there
    assert [*found.values()] == [{"waits": "waiting", "runs": "settled"}.get(state, "silent")] * is_there


AUTHOR = {"run_id": RUN, "node_id": "n0", "backend": "memory", "at": Clock().wall(), "reason": ""}
SIGN = JobStopped(**AUTHOR, round=1, origin=Job(master_port=1, scheduler_checksum="7").origin_json)
HISTORIES = {  # the events, the scheduler job of the node that looks, and whether the run is taken
    "suspended for hours": ([SIGN], "8", True),
    "and no scheduler": ([SIGN], "", True),
    "requeued": ([SIGN], "7", False),
    "cancelled": ([SIGN, replace(SIGN, origin="")], "8", False),
    "ended": ([SIGN, RunClosed(**AUTHOR, by="n0", outcome="success")], "8", False),
    "killed long ago": ([replace(SIGN, at="2020-01-01 00:00:00.000 UTC")], "8", False),
}


@pytest.mark.parametrize(("events", "scheduler", "is_taken"), HISTORIES.values(), ids=HISTORIES)
@pytest.mark.parametrize("stale_count", [0, 1])
def test_a_job_keeps_its_run_after_its_register_has_expired(events, scheduler, is_taken, stale_count):
    cluster = SessionCluster()
    cluster.back_door.count = lambda: stale_count
    for event in events:
        SignedBackend(cluster.back_door, RUN, "one").remember(encode_event(event), 100)
    assert [job.master_port for job in read_jobs(cluster.back_door, Job(scheduler_checksum=scheduler))] == [
        1
    ] * is_taken


def test_read_jobs_ignores_an_unreadable_register():
    cluster = SessionCluster()
    cluster.store.poke(RUN, b"of another program")
    assert read_jobs(cluster.back_door, Job()) == {}


def refuse(_call: object) -> None:
    raise RendezvousConnectionError("The password is wrong.", permanent=True)


@pytest.mark.parametrize(("begins", "lasts", "meets"), [(0, 0, False), (10, 200, True), (10, 310, False)])
def test_wrong_password_is_fatal_at_the_start_and_an_outage_later(begins, lasts, meets):
    cluster = SessionCluster()
    (node,) = start(cluster, "a")
    if begins:
        cluster.advance(begins)

    accept, node.before = node.before, refuse
    cluster.advance(lasts)
    node.before = accept
    start(cluster, "a")
    cluster.advance(20)

    assert any(isinstance(event, StoreLost) for event in node.events)
    assert rounds([node]) == {1} if meets else "The password is wrong" in str(node.joined.exception(0))


@pytest.mark.parametrize("size", [1, 2], ids=["in a round", "before the first"])
def test_a_missing_permission_ends_only_the_wait_for_the_first_round(size):
    def forbid(_call):
        error = RendezvousConnectionError("The Role lacks a verb.", permanent=True)
        error.is_final = True
        raise error

    cluster = SessionCluster()
    (node,) = start(cluster, "a", size)
    cluster.advance(3)
    accept, node.before, node.joined = node.before, forbid, node.join()
    cluster.advance(10)
    node.before = accept
    cluster.advance(20)
    assert rounds([node]) == {2} if size == 1 else "lacks a verb" in str(node.joined.exception(0))


@pytest.mark.parametrize(
    ("kind", "cause"), [("interrupted", "a node was stopped with Ctrl-C"), ("other", "lost: host-n0")]
)
def test_a_leader_that_leaves_a_job_without_restarts_says_why(kind, cause):
    cluster = SessionCluster()
    nodes = start(cluster, "aa")
    for node in nodes:
        node.describe(attrs={FAILS_AT_LOSS_ATTRIBUTE: "1"})
    cluster.advance(20)
    nodes[0].tell(Leave("it is time", 2.0, kind))
    cluster.settle()
    assert cluster.register.closed.reason.startswith(cause)


@pytest.mark.parametrize("is_refused", [False, True])
def test_read_jobs_ignores_a_forbidden_history_but_raises_for_an_unreachable_one(is_refused):
    backend = SessionCluster().back_door
    backend.history = Mock(side_effect=RendezvousConnectionError("No history.", permanent=is_refused))
    with nullcontext() if is_refused else pytest.raises(RendezvousConnectionError):
        assert read_jobs(backend, Job()) == {}
