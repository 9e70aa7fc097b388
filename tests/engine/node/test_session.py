"""One session at a time, driven by hand on a clock of our own: what it asks of the store, and when.

What many sessions do together under faults is the simulator's subject.
"""

from __future__ import annotations

import json
from collections.abc import Callable
from concurrent.futures import Future
from dataclasses import replace
from itertools import pairwise
from typing import Any

import pytest
from rdzv_testing.memory import Change, MemoryBackend

from rdzv_core.errors import (
    RendezvousClosedError,
    RendezvousConnectionError,
    RendezvousStateError,
    RendezvousTimeoutError,
)
from rdzv_core.events import (
    DecisionDropped,
    HostCrowded,
    LauncherDied,
    MembersLost,
    NodeSuperseded,
    RecordIgnored,
    RoundAwaited,
    RoundDecided,
    RoundDisturbed,
    RoundGivenUp,
    RunClosed,
    StoreBack,
    StoreLost,
)
from rdzv_engine.machine.record import Claim, Record
from rdzv_engine.machine.register import Closed, Register, rewritten
from rdzv_engine.machine.report import Notice
from rdzv_engine.machine.rules import Policy
from rdzv_engine.node.orders import (
    Abandon,
    Call,
    Close,
    Connected,
    Finish,
    Leave,
    Look,
    PeerDied,
    PeerSilent,
    StateSeen,
    WorkersEnded,
)
from rdzv_engine.wire import decode_record, decode_register, encode_record, encode_register, read_failure
from tests.engine.node.hall import RUN, Hall, Puppet


@pytest.fixture
def hall() -> Hall:
    return Hall()


def in_a_round(hall: Hall, *names: str, low: int = 1, **settings: Any) -> list[Puppet]:
    nodes = [hall.node(name, low, len(names), **settings) for name in names]
    joins = [node.join() for node in nodes]
    hall.advance(2.0)
    assert [promise.result(0).assignment.rank for promise in joins] == list(range(len(names)))
    for node in nodes:
        node.count()
    return nodes


# --- what a round costs -----------------------------------------------------------------------------------------


def test_the_first_round_costs_a_follower_an_announcement_and_a_page(hall: Hall):
    nodes = [hall.node(f"n{i:02}", 1, 20) for i in range(20)]
    joins = [node.join() for node in nodes]
    hall.settle()
    assert all(promise.done() for promise in joins)
    for node in nodes[1:]:
        assert node.count() == {"announce": 1, "page": 1}
    leader = nodes[0].count()
    assert leader["publish"] == 1
    assert leader["set_state_for"] == leader["set_state"] == 1, "the round, and its store"
    assert leader.total() <= 6 + 1


def test_a_follower_whose_page_was_slow_reads_the_register_again(hall: Hall):
    leader, follower = hall.node("a", 2, 2), hall.node("b", 2, 2)
    follower.before = lambda call: setattr(hall, "now", hall.now + (call.name == "page"))
    leader.join()
    follower.join()
    hall.settle()
    assert [call.name for call in follower.calls] == ["announce", "page", "get_state"]


def test_a_later_round_costs_no_more_than_six_commands(hall: Hall):
    nodes = in_a_round(hall, *(f"n{i:02}" for i in range(20)))
    joins = [node.join() for node in nodes]
    hall.settle()
    assert all(promise.result(0).assignment.round == 2 for promise in joins)
    counts = [node.count() for node in nodes]
    for count in counts[1:]:
        assert count["announce"] == 1
        assert count.total() <= 6
    assert counts[0].total() <= 12


def test_peace_costs_a_keep_alive_per_interval_and_nothing_else(hall: Hall):
    nodes = in_a_round(hall, "a", "b", "c")
    hall.advance(100.0)
    for node in nodes:
        calls = node.count()
        assert set(calls) == ({"keep_alive", "roster"} if node.watches else {"keep_alive"}), (
            "a leader looks whether all is well"
        )
        assert 19 <= calls["keep_alive"] <= 21
        assert calls["roster"] <= calls["keep_alive"]


def test_a_lost_push_costs_one_interval(hall: Hall):
    nodes = in_a_round(hall, "a", "b")
    hall.pushes = False
    nodes[1].join()
    hall.advance(0.1)
    hall.changes.clear()
    hall.back_door.set_state(
        encode_register(
            Register(**{**_fields(hall.register), "revision": 99, "write_id": "x", "waiting": 1, "reason": "come"})
        ),
        hall.back_door.get_state()[1],
    )
    assert nodes[0].session.follower.waiting == 0
    hall.advance(5.3)
    assert nodes[0].session.follower.waiting == 1


def _fields(register: Register) -> dict[str, Any]:
    return {name: getattr(register, name) for name in register.__dataclass_fields__}


# --- doubt ------------------------------------------------------------------------------------------------------


def test_an_announcement_whose_answer_was_lost_is_made_again_with_a_higher_seq(hall: Hall):
    node = hall.node("a", 2, 2)
    node.join()
    hall.store.lose_answers(1)
    hall.settle()
    hall.advance(1.0)
    seqs = [call.args[1] for call in node.calls if call.name == "announce"]
    assert seqs == [1, 2]
    assert len(hall.back_door.roster().records) == 1


def test_a_failed_keep_alive_is_tried_again_within_a_second(hall: Hall):
    (node,) = in_a_round(hall, "a")
    hall.advance(4.0)
    node.cut = True
    tries: list[float] = []
    node.before = lambda call: tries.append(hall.now)
    hall.advance(8.0)
    assert len(tries) >= 6
    assert max(b - a for a, b in pairwise(tries)) <= 1.0
    assert [type(e) for e in node.events if isinstance(e, StoreLost | StoreBack)] == [StoreLost]
    node.cut = False
    hall.advance(1.0)
    (back,) = [e for e in node.events if isinstance(e, StoreBack)]
    assert 3.0 <= back.outage <= 9.0


def test_an_outage_of_thousands_of_tries_is_borne(hall: Hall):
    (node,) = in_a_round(hall, "a", store_outage_timeout=3600.0)
    node.cut = True
    hall.advance(2000.0)
    assert node.count().total() > 1100, "more than the exponent of a float can bear"
    node.cut = False
    hall.advance(1.0)
    told = [e for e in node.events if isinstance(e, StoreLost | StoreBack)]
    assert [type(e) for e in told] == [StoreLost] * 34 + [StoreBack], "at once, and each minute"
    assert all(event.at_work for event in told[:-1])
    assert told[0].patience == 3600.0
    assert 3600.0 - 2000.0 <= told[33].patience <= 3600.0 - 33 * 60.0
    assert node.session.failure is None


def test_a_node_that_waits_says_for_how_long_it_goes_on_trying(hall: Hall):
    node = hall.node("a", 1, 2, connect_timeout=3600.0)
    node.cut = True
    node.join(timeout=90.0)
    hall.advance(100.0)
    told = [(event.at_work, round(event.patience)) for event in node.events if isinstance(event, StoreLost)]
    assert told == [(False, 90), (False, 30)]


def test_a_store_that_was_never_reached_is_given_up_after_connect_timeout(hall: Hall):
    node = hall.node("a", 1, 2, connect_timeout=60.0)
    node.cut = True
    joining = node.join(timeout=900.0)
    hall.advance(59.0)
    assert not joining.done()
    hall.advance(3.0)
    with pytest.raises(
        RendezvousConnectionError, match=r"longer than connect_timeout; the last cause: The cable is cut"
    ):
        joining.result(0)


def test_a_node_that_waits_says_for_whom_after_a_second_and_then_each_minute(hall: Hall):
    first, second = hall.node("a", 3, 3), hall.node("b", 3, 3)
    first.join(timeout=300.0)
    second.join(timeout=300.0)
    hall.advance(70.0)
    told = [[event for event in node.events if isinstance(event, RoundAwaited)] for node in (first, second)]
    assert [(event.present, round(event.patience)) for event in told[0]] == [
        (("host-a", "host-b"), 299),
        (("host-a", "host-b"), 239),
    ]
    assert [(event.here, event.present) for event in told[1]] == [(2, ()), (2, ())], "only the leader has their names"


def last_calls(node) -> list[tuple[int, int | None]]:
    told = [event for event in node.events if isinstance(event, RoundAwaited)]
    return [(event.here, event.last_call and round(event.last_call)) for event in told]


def test_each_node_names_the_last_call_and_how_long_it_takes(hall: Hall):
    nodes = [hall.node(name, 3, 4, policy=Policy(last_call=30.0)) for name in "abc"]
    for node, seconds in zip(nodes, (2.0, 15.0, 29.0), strict=True):
        joining = node.join()
        hall.advance(seconds)
    assert not joining.done()
    assert [last_calls(node) for node in nodes] == [[(1, None), (3, 29)], [(2, 30)], [(3, 30)]]
    hall.advance(2.0)
    assert joining.done()


def test_a_wait_for_a_member_of_the_last_round_is_no_last_call(hall: Hall):
    nodes = [hall.node(name, 2, 4, policy=Policy(last_call=0.5)) for name in "abc"]
    for node in nodes:
        node.join()
    hall.advance(2.0)
    for node in nodes[:2]:
        node.join()
    hall.advance(30.0)
    assert [last_calls(node) for node in nodes] == [[(3, None)], [(3, None)], []]


def test_a_leader_says_who_was_started_with_another_number_of_nodes(hall: Hall):
    for name, low in (("a", 3), ("b", 3), ("c", 2)):
        hall.node(name, low, 3).join()
    hall.advance(2.0)
    told = [event for node in hall.nodes for event in node.events if isinstance(event, RoundAwaited)]
    assert [(e.present, e.others) for e in told if e.present] == [(("host-a", "host-b"), ("host-c",))]


def test_a_launcher_for_each_gpu_is_warned_of_once(hall: Hall):
    nodes = [hall.node(name, 1, 2) for name in ("a", "b", "c", "d")]
    for node in nodes:
        node.session.presence.identity = replace(node.session.presence.identity, addr="10.0.0.1")
        node.join()
        hall.advance(1.0)
    told = [event for node in nodes for event in node.events if isinstance(event, HostCrowded)]
    assert [(event.host, event.launchers, event.max_nodes) for event in told] == [("10.0.0.1", 3, 2)]


def test_an_interrupted_user_leaves_no_ghost_at_the_barrier(hall: Hall):
    node = hall.node("a", 2, 2)
    interrupted = node.join()
    hall.settle()
    node.tell(Abandon())
    hall.settle()
    assert interrupted.done()
    assert not hall.back_door.roster().records
    others = [hall.node(name, 2, 2).join() for name in ("b", "c")]
    hall.advance(2.0)
    assert [promise.result(0).assignment.world for promise in others] == [2, 2]
    again = node.join()
    hall.settle()
    assert not again.done(), "it may wait once more, as anybody"


def test_who_was_interrupted_as_it_was_seated_gives_the_seat_back(hall: Hall):
    nodes = in_a_round(hall, "a", "b")
    nodes[1].tell(Abandon())
    hall.settle()
    assert nodes[0].session.follower.waiting == 1, "the other is told that a member has gone"
    assert [entry.node_id for entry in hall.back_door.roster().records] == ["a"]


def test_a_node_that_leaves_withdraws_although_it_cannot_read_the_register(hall: Hall):
    """Another version of this library may have written it meanwhile."""
    nodes = in_a_round(hall, "a", "b")
    nodes[1].leave()
    nodes[1].tell(StateSeen(b"what is this?", "a token"))
    hall.settle()
    hall.advance(0.2)
    assert nodes[1].session.has_withdrawn
    assert nodes[1].over
    assert [entry.node_id for entry in hall.back_door.roster().records] == ["a"]


def test_news_that_was_known_already_does_not_put_off_a_read_that_is_due(hall: Hall):
    """A keep-alive said that there is more, and the push of that was lost."""
    _, node = in_a_round(hall, "a", "b")
    hall.pushes = False
    known = hall.back_door.get_state()
    closed = Closed(by="somebody", outcome="closed", reason="enough", at="noon")
    changed = Register(**{**_fields(hall.register), "revision": 99, "write_id": "x", "closed": closed})
    hall.back_door.set_state(encode_register(changed), known[1])
    while not node.count()["keep_alive"]:
        hall.advance(0.1)
    assert not [event for event in node.events if isinstance(event, RunClosed)]
    node.tell(StateSeen(*known))
    hall.advance(0.3)
    assert [event.by for event in node.events if isinstance(event, RunClosed)] == ["somebody"]


def test_a_close_whose_answer_was_lost_is_found_and_not_repeated(hall: Hall):
    (node,) = in_a_round(hall, "a")

    def lose(call: Call) -> None:
        if call.name == "set_state":
            node.before = lambda call: None
            hall.store.lose_answers(1)

    node.before = lose
    promise = node.close()
    hall.advance(1.0)
    assert promise.result(0) is True
    assert node.count()["set_state"] == 1
    assert hall.register.closed.by == "a"


# --- leave is not close -----------------------------------------------------------------------------------------


def test_a_close_looks_again_for_each_attempt(hall: Hall):
    """The others form a round between its reading and its writing: then it is not its run to close."""
    a, _ = in_a_round(hall, "a", "b")

    def others_go_on(call: Call) -> None:
        if call.name == "set_state":
            a.before = lambda call: None
            data, token = hall.back_door.get_state()
            register = Register(**{**_fields(decode_register(data)), "round": 2, "round_id": "r2", "revision": 50})
            hall.back_door.set_state(encode_register(register), token)

    a.before = others_go_on
    promise = a.close()
    hall.settle()
    assert promise.result(0) is False
    assert hall.register.closed is None
    assert hall.register.round == 2


def test_a_close_that_loses_a_race_for_the_same_round_is_made_again(hall: Hall):
    a, _ = in_a_round(hall, "a", "b")

    def rewrite(call: Call) -> None:
        if call.name == "set_state":
            a.before = lambda call: None
            data, token = hall.back_door.get_state()
            register = Register(**{**_fields(decode_register(data)), "revision": 50, "waiting": 1, "reason": "x"})
            hall.back_door.set_state(encode_register(register), token)

    a.before = rewrite
    promise = a.close()
    hall.settle()
    assert promise.result(0) is True
    assert (hall.register.closed.by, hall.register.revision) == ("a", 51)


def test_a_leader_that_leaves_decides_once_more_and_takes_lease_and_record_along(hall: Hall):
    a, b = in_a_round(hall, "a", "b")
    began = hall.now
    a.leave()
    hall.settle()
    assert a.session.has_withdrawn
    assert a.over
    assert [call.name for call in a.calls][-3:] == ["set_state", "withdraw", "count"]
    assert hall.register.lost == 1
    assert b.session.follower.waiting == 1
    assert hall.now == began, "nobody has waited for anything"
    hall.advance(0.2)
    assert b.watches, "it leads now"


def test_a_leader_that_met_a_fault_gives_the_lease_up_at_once(hall: Hall):
    a, b = in_a_round(hall, "a", "b")
    assert a.watches
    a.session.handle_fault(ZeroDivisionError())
    a.steps, a.sleeps_until = a.session.run(), hall.now
    hall.advance(0.3)
    assert b.watches
    assert not a.watches


def test_a_leader_that_cannot_write_lets_another_try(hall: Hall):
    a, b = in_a_round(hall, "a", "b")

    def refuse(call: Call) -> None:
        if call.name == "set_state":
            raise RendezvousConnectionError("No answer.", maybe_applied=False)

    a.before = refuse
    b.join()
    hall.advance(6.0)
    assert [call.kwargs["lead"] for call in a.calls if call.name in ("keep_alive", "announce")][-1] is False
    assert b.watches
    assert not a.watches


def test_a_join_that_times_out_looks_once_more_and_goes_on_if_it_was_seated(hall: Hall):
    """Its decision to give up and the leader's to seat it crossed."""
    a, b = hall.node("a", 2, 2), hall.node("b", 2, 2)
    joined = a.join()
    hall.settle()
    b.deaf = True
    promise = b.join(timeout=3.0)
    hall.advance(2.9)
    assert hall.register.world == 2
    assert not promise.done()
    hall.advance(0.2)
    b.deaf = False
    assert "withdraw" not in b.count(), "the others were not told that it leaves"
    assert promise.result(0).assignment.world == joined.result(0).assignment.world == 2
    assert hall.register.lost == 0


def test_the_time_as_a_spare_does_not_count_against_the_join_timeout(hall: Hall):
    a, b = in_a_round(hall, "a", "b", low=2)
    c = hall.node("c", 2, 2)
    promise = c.join(timeout=10.0)
    hall.advance(60.0)
    a.leave()  # and b does not come back
    hall.advance(8.0)
    assert b.session.follower.waiting > 0
    assert not promise.done()
    hall.advance(4.0)
    with pytest.raises(RendezvousTimeoutError, match=r"did not complete in 7\d s"):
        promise.result(0)


def test_a_join_that_times_out_names_who_is_there(hall: Hall):
    patient, hasty = hall.node("a", 3, 4), hall.node("b", 3, 4)
    patient.join()
    promise = hasty.join(timeout=5.0)
    hall.advance(5.0)
    with pytest.raises(RendezvousTimeoutError) as told:
        promise.result(0)
    assert told.value.message == (
        "Round 1 of run 'job-7' (backend 'memory') did not complete in 5 s: waiting: 2 of at least 3 nodes "
        "(a (host-a, pid 1), b (host-b, pid 1)). Nodes that are missing have not reached the backend, or have left: "
        "read their logs, check that every node uses this run id and endpoint, or raise join_timeout. "
        'See "It waits" in docs/troubleshooting.md.'
    )
    assert [entry.node_id for entry in hall.back_door.roster().records] == ["a"], "it has withdrawn"


def test_a_join_that_times_out_names_a_run_whose_id_is_nearly_the_same(hall: Hall):
    for run in ("job-8", "another"):
        MemoryBackend(hall.store, run).announce("n1", 1, b"", 100.0)
    waits = hall.node("a", 2, 2).join(timeout=5.0)
    hall.advance(6.0)
    with pytest.raises(RendezvousTimeoutError, match=r"This backend also has runs with a similar id: job-8\."):
        waits.result(0)


def test_a_join_that_times_out_names_who_keeps_the_others_waiting_and_who_has_gone(hall: Hall):
    nodes = [hall.node(name, 2, 3) for name in ("stuck", "gone")]
    for node in nodes:
        node.join()
    hall.advance(2.0)
    nodes[1].leave()
    hall.settle()
    promise = hall.node("c", 2, 3).join(timeout=5.0)
    hall.advance(5.0)
    with pytest.raises(RendezvousTimeoutError) as told:
        promise.result(0)
    said = told.value.message
    assert said.startswith("Round 2 of run 'job-7' (backend 'memory') did not complete in 5 s: waiting: 1 of ")
    assert "; still in round 1: 1 (stuck (host-stuck, pid 1)); gone from round 1: 1 (gone). A new round waits" in said


def test_a_rank_0_that_never_publishes_is_given_up(hall: Hall):
    nodes = [hall.node(name, 2, 2, bootstrap_timeout=10.0) for name in "ab"]
    nodes[0].hosts = False
    joins = [node.join() for node in nodes]
    hall.advance(9.9)
    assert not any(isinstance(event, RoundGivenUp) for node in nodes for event in node.events)
    nodes[0].hosts = True
    hall.advance(0.2)
    reasons = [event.reason for node in nodes for event in node.events if isinstance(event, RoundGivenUp)]
    assert any("rank 0 of round 1 did not publish its TCPStore within" in reason for reason in reasons), reasons
    hall.advance(2.0)
    assert [promise.result(0).assignment.round for promise in joins] == [2, 2]


def test_the_end_of_a_run_is_told_once_however_often_it_is_looked_at(hall: Hall):
    a, b = in_a_round(hall, "a", "b")
    a.close()
    hall.settle()
    b.session.reporter.note("something else")
    b.close()
    hall.advance(20.0)
    assert [[e.by for e in node.events if isinstance(e, RunClosed)] for node in (a, b)] == [["a"], ["a"]]


@pytest.mark.parametrize(("outcome", "seconds"), [("closed", 60.0), ("success", 330.0), ("failed", 330.0)])
def test_the_news_that_a_run_is_closed_outlives_the_last_node_by_its_time(hall: Hall, outcome: str, seconds: float):
    (a,) = in_a_round(hall, "a", closed_ttl=60.0)
    a.tell(Close(outcome, "it is over", outcome != "closed", 5.0, Future()))
    hall.settle()
    a.leave()
    hall.advance(seconds - 1.0)
    assert hall.register.closed is not None
    hall.advance(2.0)
    assert hall.register is None
    assert in_a_round(hall, "b"), "and then the id is free"


# --- lost data --------------------------------------------------------------------------------------------------


def test_a_store_that_lost_everything_is_told_again_without_a_restart(hall: Hall):
    nodes = in_a_round(hall, "a", "b", "c")
    before = hall.register
    hall.store.wipe()
    hall.advance(6.0)
    after = hall.register
    assert (after.life, after.round_id, after.bootstrap) == (before.life, before.round_id, before.bootstrap)
    assert after.revision >= before.revision
    assert after.write_id != before.write_id
    records = [decode_record(entry.record) for entry in hall.back_door.roster().records]
    assert {record.claim.round_id for record in records} == {before.round_id}
    hall.advance(60.0)
    assert [node.session.follower.waiting for node in nodes] == [0, 0, 0]
    assert hall.back_door.page(before.round_id, 0) is not None, "who once led has kept the pages"


def test_pages_that_are_lost_come_back_from_who_once_led(hall: Hall):
    a, b = in_a_round(hall, "a", "b")
    pages = hall.store._runs[RUN].pages
    before = {group: held.pages for group, held in pages.items()}
    pages.clear()
    a.deaf = True
    a.backend.keep_alive("a", 1, 15.0, lead=False)  # the lease is free, and b, which never saw the pages, takes it
    hall.advance(0.5)
    assert b.watches
    assert hall.register.rollcall
    hall.advance(6.0)
    assert {group: held.pages for group, held in pages.items()} == before
    assert a.count()["publish"] == 1
    hall.advance(30.0)
    assert a.count()["publish"] == 0
    assert [node.session.follower.waiting for node in (a, b)] == [0, 0]


def test_with_the_pages_lost_for_good_the_roll_is_called(hall: Hall):
    nodes = in_a_round(hall, "a", "b", "c")
    hall.store._runs[RUN].pages.clear()
    nodes[0].cut = True  # the only one that ever led
    hall.advance(40.0)
    assert hall.register.rollcall
    records = [decode_record(entry.record) for entry in hall.back_door.roster().records]
    claims = {(record.node_id, record.claim.round_id) for record in records}
    assert claims == {(name, hall.register.round_id) for name in "bc"}
    assert [node.session.follower.waiting for node in nodes[1:]] == [1, 1], "and a is missing"


def test_a_node_of_an_old_life_learns_that_it_is_superseded(hall: Hall):
    (old,) = in_a_round(hall, "old")
    old.cut = True
    hall.store.wipe()
    hall.settle()
    (_,) = in_a_round(hall, "new")
    life = hall.register.life
    old.cut = False
    hall.advance(6.0)
    assert old.session.follower.waiting == 1
    assert any(isinstance(e, NodeSuperseded) for e in old.events)
    assert hall.register.life == life
    promise = old.close()
    hall.settle()
    assert promise.result(0) is False
    assert hall.register.closed is None


def test_a_page_that_does_not_come_costs_a_round_and_no_more(hall: Hall):
    a, b = hall.node("a", 2, 2), hall.node("b", 2, 2)
    joined = a.join()
    hall.settle()

    def evict(call: Call) -> None:
        if call.name == "page":
            hall.store._runs[RUN].pages.clear()

    b.before = evict
    waiting = b.join()
    hall.advance(2.9)
    assert 10 <= b.count()["page"] <= 16, "it looks again and again, and not all the time"
    assert not waiting.done()
    hall.advance(0.2)
    assert joined.result(0).assignment.round == 1
    (given_up,) = [e for e in b.events if isinstance(e, RoundGivenUp)]
    assert "page of round 1 was missing for 3.0 s" in given_up.reason
    assert a.session.follower.waiting == 1
    b.before = lambda call: None
    again = a.join()
    hall.advance(1.0)
    assert waiting.result(0).assignment.round == again.result(0).assignment.round == 2


def test_a_tombstone_from_the_future_is_waited_out_without_a_storm(hall: Hall):
    """A store that was rolled back, or a clock of seqs that was: the node cannot be heard until it has expired."""
    (a,) = in_a_round(hall, "a")
    hall.back_door.withdraw("a", 99, 15.0)
    hall.advance(30.0)
    assert [entry.node_id for entry in hall.back_door.roster().records] == ["a"]
    assert a.session.follower.waiting == 0
    assert a.count()["announce"] <= 90


def test_records_that_cannot_be_read_or_are_not_what_they_say_are_passed_over(hall: Hall):
    hall.back_door.announce("x", 1, b"\x80 not ours", 60.0)
    z = Record(node_id="z", seq=1, addr="h", pid=1, local_id=0, min_nodes=2, max_nodes=4)
    hall.back_door.announce("y", 1, encode_record(z), 60.0)
    a, b = hall.node("a", 2, 4), hall.node("b", 2, 4)
    joins = [a.join(), b.join()]
    hall.settle()
    hall.back_door.keep_alive("x", 1, 60.0, lead=False)  # whoever announced first holds the lease
    hall.advance(3.0)
    assert {promise.result(0).assignment.world for promise in joins} == {2}
    told = {event.ignored: event.reason for event in (*a.events, *b.events) if isinstance(event, RecordIgnored)}
    assert "cannot be read" in told["x"]
    assert told["y"] == "It says that it is node 'z'."


@pytest.mark.parametrize("lie", [{"last_round": 2**53 - 1}, {"claim": Claim(round=2**53 - 1, round_id="x")}])
def test_a_node_that_says_it_was_in_an_impossible_round_is_ignored(hall: Hall, lie: dict[str, Any]):
    forged = Record(node_id="x", seq=1, addr="h", pid=1, local_id=0, min_nodes=2, max_nodes=4, **lie)
    hall.back_door.announce("x", 1, encode_record(forged), 900.0, lead=False)
    nodes = in_a_round(hall, "a", "b", low=2)
    assert [node.session.follower.stage.assignment.round for node in nodes] == [1, 1]
    told = [event.reason for node in nodes for event in node.events if isinstance(event, RecordIgnored)]
    assert told == ["It says that it was in round 9007199254740991; the run is in round 0."]


def test_nodes_that_do_not_agree_on_nnodes_are_told_so_and_do_not_wait(hall: Hall):
    for name in ("x", "y"):
        other = Record(node_id=name, seq=1, addr=f"host-{name}", pid=1, local_id=0, min_nodes=3, max_nodes=3)
        hall.back_door.announce(name, 1, encode_record(other), 900.0, lead=False)
    joins = [hall.node(name, 2, 2).join(timeout=900.0) for name in ("a", "b")]
    hall.advance(40.0)
    for join in joins:
        with pytest.raises(RendezvousStateError, match="do not agree on --nnodes: --nnodes=3:3 on host-x, host-y; "):
            join.result(0)


def test_a_register_that_cannot_be_read_is_told_to_whoever_asks(hall: Hall):
    (a,) = in_a_round(hall, "a")
    hall.store.poke(RUN, b"not ours")
    look = a.tell(Look(5.0, Future())).promise
    close = a.close()
    hall.advance(1.0)
    for promise in (look, close):
        with pytest.raises(RendezvousStateError, match="register in the backend cannot be read"):
            promise.result(0)
    assert a.session.follower.waiting == 0, "its workers go on"
    a.leave()
    hall.advance(3.0)
    assert a.session.has_withdrawn
    assert a.over


# --- decisions --------------------------------------------------------------------------------------------------


def test_a_decision_that_took_too_long_is_made_anew(hall: Hall):
    a, b = hall.node("a", 2, 4), hall.node("b", 2, 4)
    joined = a.join()
    b.join()

    def slow(call: Call) -> None:
        if call.name == "publish":
            a.before = lambda call: None
            hall.now += 2.5
            hall.back_door.withdraw("b", 99, 15.0)
            b.over = True

    a.before = slow
    hall.advance(4.0)
    assert a.count()["publish"] == 1, "the first was dropped, and alone a is too few"
    assert hall.register is None
    assert [(event.dropped, event.reason) for event in a.events if isinstance(event, DecisionDropped)] == [
        ("round 1 with 2 members", "1 of at least 2 nodes are at the barrier")
    ]
    hall.node("c", 2, 4).join()
    hall.advance(1.1)
    assert joined.result(0).assignment.world == 2


def slow_down(hall: Hall, node: Puppet, seconds: float, only: str = "") -> None:
    def wait(call: Call) -> None:
        hall.now += seconds * call.name.startswith(only)

    node.before = wait


def run_until(hall: Hall, node: Puppet, is_done: Callable[[], object]) -> None:
    """Drive one node. On a slow store it always has something to do, so the hall would never settle."""
    for _ in range(100):
        if is_done():
            return
        hall.now = hall.now if node.session.inbox else max(hall.now, node.sleeps_until)
        node.go()
    raise AssertionError(node.session.reporter.story)


@pytest.mark.parametrize("only", ["", "publish"], ids=["all calls", "publish"])
@pytest.mark.parametrize("seconds", [1.1, 2.5, 4.0])
def test_a_slow_store_makes_a_round_late_and_no_work_is_done_twice(hall: Hall, seconds: float, only: str):
    a = hall.node("a")
    slow_down(hall, a, seconds, only)
    joined = a.join(timeout=600)
    run_until(hall, a, joined.done)
    assert joined.result(0).assignment.round == 1
    calls = a.count()
    says_it_lags = seconds > 1.25 and not only  # in place of a keep-alive
    assert (calls["announce"], calls["publish"], calls["set_state_for"]) == (1 + says_it_lags, 1, 1)
    assert hall.back_door.page(hall.register.round_id, 0) is not None
    assert not any(isinstance(event, DecisionDropped) for event in a.events)


@pytest.mark.parametrize("seconds", [3.0, 4.0])
def test_a_record_outlasts_calls_that_are_several_slow_requests(hall: Hall, seconds: float):
    """As on etcd."""
    a = hall.node("a")

    def wait(call: Call) -> None:
        hall.now += seconds * (2 if call.name in ("announce", "keep_alive", "publish", "set_state_for") else 1)
        assert hall.now < 400, "no round in 300 s"

    a.before = wait
    joined = a.join(timeout=600)
    run_until(hall, a, joined.done)
    calls = a.count()
    assert (calls["announce"], calls["publish"], calls["set_state_for"]) == (2, 1, 1), "it says once that it lags"
    assert not any("does not lead" in line for line in map(str, a.session.reporter.story))


def test_slow_keep_alives_are_rarer_and_last_longer_until_one_is_fast(hall: Hall):
    (a,) = in_a_round(hall, "a")
    sent: list[tuple[float, float]] = []

    def wait(call: Call) -> None:
        if call.name in ("keep_alive", "announce"):  # the second one says that it lags
            assert len(sent) < 2 or a.session.cut_off_members.own_plea(a.session.follower.stage, hall.now) is None
            sent.append((hall.now, call.args[-1]))
            assert len(sent) < 10, "it has time for nothing else"
            assert len(sent) != 5 or a.session.contact.at_risk_after < 15, "this one may shorten the TTL unanswered"
            hall.now += 8.0 * (len(sent) <= 3)

    a.before = wait
    run_until(hall, a, lambda: len(sent) >= 6)
    assert [ttl for _, ttl in sent] == [15, 60, 60, 60, 15, 15]
    assert [later[0] - earlier[0] for earlier, later in pairwise(sent)] == pytest.approx([8, 20, 20, 5, 5])


def test_a_new_leader_sends_keep_alives_while_it_reads_many_pages(hall: Hall):
    old, new, *others = in_a_round(hall, *(f"n{number:02}" for number in range(40)))
    for node in (*others, old):
        node.leave()
        node.go()
    slow_down(hall, new, 4.0, "page")
    run_until(hall, new, lambda: new.session.lease.members)
    names = [call.name for call in new.calls]
    assert names.count("page") == 5
    assert "page,page,page" not in ",".join(names), "its record would expire"


def test_a_late_decision_gets_new_pages_if_its_members_have_changed(hall: Hall):
    a, b, c = (hall.node(name, 2, 2) for name in "abc")
    joined = [node.join() for node in (a, b, c)]

    def replace_b(call: Call) -> None:
        if call.name == "publish" and not b.over:
            hall.now += 2.5
            hall.back_door.withdraw("b", 99, 15.0)
            b.over = True

    a.before = replace_b
    hall.advance(4.0)
    assert len({call.args[0] for call in a.calls if call.name == "publish"}) == 2
    assert joined[0].result(0).assignment.round == joined[2].result(0).assignment.round == 1


def test_a_leader_that_stood_still_while_it_read_the_roster_reads_it_again(hall: Hall):
    """One slow read is not a slow store. Its answer is old: it has a node that has left since."""
    a, b = hall.node("a", 2, 4), hall.node("b", 2, 4)
    a.join()
    b.join()
    hall.settle()
    hall.pushes, hall.now, read = False, hall.now + 1.5, a.backend.roster

    def stand_still(*arguments: Any) -> Any:
        answer, a.backend.roster = read(*arguments), read
        hall.now += 4.0
        hall.back_door.withdraw("b", 99, 15.0)
        b.over = True
        return answer

    a.backend.roster = stand_still
    hall.advance(5.0)
    assert b.over
    assert hall.register is None


@pytest.mark.parametrize(("seconds", "is_named"), [(0.01, False), (1.5, True)])
def test_a_join_that_times_out_says_if_the_store_is_slow(hall: Hall, seconds: float, is_named: bool):
    a = hall.node("a", 2, 2)
    slow_down(hall, a, seconds)
    joined = a.join(timeout=10)
    run_until(hall, a, joined.done)
    assert ("The backend is slow: a call takes 1.5 s" in str(joined.exception(0))) == is_named


def test_nodes_that_leave_together_cost_a_few_calls_each_and_one_notes_it(hall: Hall):
    leader, *nodes = in_a_round(hall, *(f"n{number:02}" for number in range(40)))
    leader.leave()
    leader.go()
    for node in nodes:  # the store has each withdrawal before any node hears its answer
        hall.back_door.withdraw(node.session.reporter.node_id, 1, 15.0)
        node.leave()
    first, *others = nodes

    def let_the_others_go(call: Call) -> None:
        while call.name == "page" and others:
            others.pop().go()

    first.before = let_the_others_go
    first.go()
    assert max(len(node.calls) for node in nodes[1:]) <= 4
    assert all(node.session.has_withdrawn for node in nodes)
    assert (hall.register.lost, hall.register.reason) == (40, "all members have left")


def test_the_time_to_leave_ends_the_calls_of_the_last_node(hall: Hall):
    *others, last = in_a_round(hall, *(f"n{number:02}" for number in range(40)))
    for node in others:
        node.leave()
        node.go()
    slow_down(hall, last, 0.45)
    began = hall.now
    last.leave()
    last.go()
    assert (last.over, last.session.has_withdrawn) == (True, True)
    assert hall.now - began <= 2.0 + 0.45


def test_a_leader_withdraws_although_its_last_decision_took_all_the_time(hall: Hall):
    a, _ = in_a_round(hall, "a", "b")
    slow_down(hall, a, 3.0)
    a.leave()
    a.go()
    assert a.session.has_withdrawn
    assert hall.back_door.roster().withdrawn == {"a"}


def test_a_leader_whom_the_others_contradict_steps_aside_and_learns_why(hall: Hall):
    odd = hall.node("odd", 3, 3)
    refused = odd.join()
    hall.settle()
    nodes = [hall.node(name, 2, 2) for name in "ab"]
    joins = [node.join() for node in nodes]
    hall.advance(6.0)
    assert {promise.result(0).assignment.world for promise in joins} == {2}
    with pytest.raises(RendezvousStateError, match=r"nodes 2:2.*nodes 3:3"):
        refused.result(0)
    assert any("does not lead for 15 s: most nodes use other settings" in line for line in odd.session.reporter.story)


# --- who may judge ----------------------------------------------------------------------------------------------


def test_nobody_is_called_dead_by_a_judge_that_shared_the_outage(hall: Hall):
    nodes = in_a_round(hall, "a", "b", "c")
    hall.advance(20.0)
    for node in nodes:
        node.cut = True
    hall.advance(30.0)
    assert not hall.back_door.roster().records, "all have expired"
    b = nodes[1]
    b.cut = False
    hall.advance(14.0)
    assert b.watches
    assert hall.register.lost == 0
    hall.advance(6.0)
    assert hall.register.lost == 2, "after a whole TTL of unbroken contact silence is death"


@pytest.mark.parametrize("dead", [0, 2], ids=["the leader", "a follower"])
def test_survivors_of_a_dead_member_are_told_and_go_on(hall: Hall, dead: int):
    nodes = in_a_round(hall, "a", "b", "c", low=2)
    hall.advance(20.0)
    nodes.pop(dead).cut = True
    hall.advance(9.0)
    assert [node.session.follower.waiting for node in nodes] == [0, 0], "it may be slow"
    hall.advance(30.0)
    assert [node.session.follower.waiting for node in nodes] == [1, 1]
    joins = [node.join() for node in nodes]
    hall.advance(2.0)
    assert [promise.result(0).assignment.world for promise in joins] == [2, 2]


@pytest.mark.parametrize(("dead", "reporter"), [(0, 1), (2, 0)], ids=["the leader", "a follower"])
def test_survivors_are_told_at_once_if_the_process_of_a_member_has_died(hall: Hall, dead: int, reporter: int):
    nodes = in_a_round(hall, "a", "b", "c", low=2)
    nodes[dead].over = True
    nodes[reporter].tell(PeerDied(nodes[dead].session.reporter.node_id))
    hall.advance(0.5)
    assert [node.session.follower.waiting for node in nodes if not node.over] == [1, 1]
    (died,) = [event for event in nodes[reporter].events if isinstance(event, LauncherDied)]
    assert died.addr == f"host-{died.dead}"
    (told,) = [event for event in nodes[1].events if isinstance(event, RoundDisturbed)]
    assert f"(rank {dead})" in told.reason, "not silent, but dead"


def test_who_had_to_write_the_register_again_does_not_take_silence_for_death(hall: Hall):
    """The store has lost it, and perhaps records too: b's is gone, and b will say so with its next keep-alive."""
    a, b = in_a_round(hall, "a", "b")
    hall.advance(22.0)
    b.deaf = True
    run = hall.store._runs[RUN]
    run.register = None
    run.remove("b")
    hall.changes |= {Change.REGISTER, Change.ROSTER}
    hall.advance(8.0)
    assert len(hall.back_door.roster().records) == 2
    assert not any(isinstance(e, MembersLost) for e in a.events)
    assert [node.session.follower.waiting for node in (a, b)] == [0, 0]


def test_finished_is_said_once_and_a_new_join_takes_it_back(hall: Hall):
    a, b = in_a_round(hall, "a", "b")
    a.tell(Finish())
    hall.settle()
    assert a.count() == {"announce": 1}
    assert decode_record(hall.back_door.roster().records[0].record).done
    promise = a.join()
    b.join()
    hall.advance(2.0)
    assert promise.result(0).assignment.round == 2
    assert not decode_record(hall.back_door.roster().records[0].record).done


# --- the life after ----------------------------------------------------------------------------------------------

SLOW_LEAVERS = {"policy": Policy(last_call=1.0, regroup=0.5, leave_timeout=30.0)}


def closed_by_hand(node: Puppet) -> Future:
    return node.tell(Close("closed", "set_closed() was called", False, 5.0, Future())).promise


def one_closes_and_another_starts_the_job_again(hall: Hall, outcome: str) -> tuple[Puppet, Puppet]:
    """Of two members one ends the job and leaves; the answer is the other, and the first node of the next life."""
    closer, stays = in_a_round(hall, "a", "b", **SLOW_LEAVERS)
    stays.cut = outcome == "cut off"
    closer.tell(Close("failed" if stays.cut else outcome, "it is over", True, 5.0, Future()))
    hall.settle()
    closer.leave()
    newcomer = hall.node("c", 1, 2, **SLOW_LEAVERS)
    joining = newcomer.join()
    hall.advance(60.0)
    assert joining.result(0).assignment.world == 1
    stays.cut = False
    hall.advance(6.0)
    return stays, newcomer


@pytest.mark.parametrize("outcome", ["failed", "cut off"])
def test_a_member_of_a_failed_job_does_not_join_the_job_that_was_started_again(hall: Hall, outcome: str):
    stays, newcomer = one_closes_and_another_starts_the_job_again(hall, outcome)
    assert stays.session.follower.waiting == 1, "it is told to stop its workers"
    refused = stays.join()
    hall.advance(60.0)
    with pytest.raises(RendezvousClosedError):
        refused.result(0)
    assert newcomer.session.follower.waiting == 0


def test_a_member_that_still_finishes_a_job_that_succeeded_is_left_alone(hall: Hall):
    stays, newcomer = one_closes_and_another_starts_the_job_again(hall, "success")
    assert (stays.session.follower.waiting, newcomer.session.follower.waiting) == (0, 0)
    newcomer.leave()
    next_one = hall.node("d", 1, 2, **SLOW_LEAVERS).join()
    hall.advance(60.0)
    assert next_one.result(0).assignment.world == 1, "the next leader does not take it for a newcomer"


def test_a_member_that_the_others_went_on_without_is_told_to_stop_also_after_they_have_succeeded(hall: Hall):
    stays, *others = in_a_round(hall, "a", "b", "c", policy=Policy(last_call=1.0, regroup=0.5, leave_timeout=3.0))
    for node in others:
        node.join()
    hall.advance(10.0)
    assert hall.register.round == 2
    others[0].close()
    hall.advance(1.0)
    assert hall.register.closed.outcome == "success"
    assert stays.session.follower.waiting == 1


def test_a_run_can_be_closed_by_hand_after_its_job_has_ended(hall: Hall):
    (a,) = in_a_round(hall, "a")
    a.close()
    hall.settle()
    assert closed_by_hand(a)
    hall.settle()
    a.leave()
    late = hall.node("late").join()
    hall.advance(3.0)
    with pytest.raises(RendezvousClosedError):
        late.result(0)


def test_a_run_does_not_stay_closed_for_ever_if_who_closed_it_is_killed(hall: Hall):
    closer = hall.node("c", closed_ttl=60.0)
    closed_by_hand(closer)
    hall.settle()
    closer.over = True
    hall.advance(61.0)
    assert hall.register is None


@pytest.mark.parametrize("message", [Leave("it is time", 2.0), Abandon()])
def test_a_node_whose_announcement_was_applied_but_not_answered_withdraws(hall: Hall, message: Any):
    node = hall.node("a", 2, 2)
    node.join()
    hall.store.lose_answers(1)
    hall.settle()
    node.tell(message)
    hall.advance(2.0)
    assert not hall.back_door.roster().records


def test_each_join_has_the_whole_connect_timeout(hall: Hall):
    node = hall.node("a", 1, 1, connect_timeout=60.0)
    node.cut = True
    first = node.join(timeout=900.0)
    hall.advance(62.0)
    assert first.done()
    second = node.join(timeout=900.0)
    hall.advance(50.0)
    assert not second.done()


def test_the_dead_of_this_host_are_withdrawn_also_if_the_first_try_fails(hall: Hall):
    for node in in_a_round(hall, "a", "b", low=2):
        node.over = True  # killed
    again = hall.node("c", 2, 2)
    again.dead = frozenset({"a", "b"})

    def fail_once(_: Call) -> None:
        again.before = lambda _: None
        raise RendezvousConnectionError("busy")

    again.before = fail_once
    again.join()
    hall.advance(1.0)
    assert [entry.node_id for entry in hall.back_door.roster().records] == ["c"]


def test_a_new_leader_finds_the_host_of_the_last_one_in_the_history(hall: Hall):
    a, b = in_a_round(hall, "a", "b")
    (decided,) = [event for event in a.events if isinstance(event, RoundDecided)]
    for entry in (b"[", b"7", json.dumps(decided.to_dict()).encode()):
        hall.back_door.remember(entry, 600.0)
    a.over = True
    hall.advance(40.0)
    assert b.session.follower.last_trouble.text == "lost: host-a (rank 0, silent)"


def test_rank_0_learns_that_ip_versions_differ_after_a_member_could_not_connect(hall: Hall):
    a, b = hall.node("a", 2, 2), hall.node("b", 2, 2)
    a.describe(addr="2001:db8::1")
    b.describe(addr="203.0.113.1")
    a.connect_error = OSError("Network is unreachable")
    a.join()
    for _ in range(2):
        b.join()
        hall.advance(0.1)
    assert [order.versions for order in b.hosted] == [set(), {4, 6}]


@pytest.mark.parametrize("offers", [(True, True), (True, False)])
def test_a_round_uses_tls_if_all_its_members_can(hall: Hall, offers: tuple[bool, bool]):
    nodes = [hall.node(name, 2, 2) for name in "ab"]
    for node, offer in zip(nodes, offers, strict=True):
        node.describe(tls=offer)
    joins = [node.join() for node in nodes]
    hall.settle()
    assert [promise.result(0).assignment.tls for promise in joins] == [all(offers)] * 2


@pytest.mark.parametrize("text", ['"' * 5000, "\\" * 5000, "\U0001f525" * 5000, "\udcff\n\0"])
def test_no_text_of_a_failure_keeps_a_node_out(hall: Hall, text: str):
    (node,) = in_a_round(hall, "a")
    node.tell(WorkersEnded(-1, read_failure(text)))
    again = node.join()
    hall.advance(1.0)
    assert again.result(0).assignment.round == 2
    assert decode_record(hall.back_door.roster().records[0].record).report.failure


def test_the_last_step_of_stopped_workers_costs_no_call(hall: Hall):
    (node,) = in_a_round(hall, "a")
    node.tell(WorkersEnded(7))
    hall.settle()
    node.join()
    hall.advance(1.0)
    assert node.count()["announce"] == 1
    assert decode_record(hall.back_door.roster().records[0].record).report.step == 7


def test_a_node_keeps_its_last_thousand_messages(hall: Hall):
    (node,) = in_a_round(hall, "a")
    assert str(node.session.trace).startswith("    -2.000 s  Join\n")
    hall.advance(5000.0)
    node.cut = True
    hall.advance(5.0)
    lines = str(node.session.trace).splitlines()
    assert len(lines) == 1000
    assert lines[-2].endswith("Call keep_alive")
    assert lines[-1].endswith("RendezvousConnectionError The cable is cut.")


def test_an_idle_leader_keeps_the_lease_if_it_wakes_a_little_late(hall: Hall):
    a, _ = in_a_round(hall, "a", "b")
    hall.advance(3.0)
    hall.now += 5.01
    hall.advance(1.0)
    assert a.watches


@pytest.mark.parametrize(
    ("news", "effect"),
    [
        ({"waiting": 1}, lambda follower: follower.waiting),
        ({"restart": True}, lambda follower: follower.waiting),
        ({"notice": Notice(seconds=30.0, reason="it is preempted")}, lambda follower: follower.workers.notice),
        ({"rollcall": True}, lambda follower: follower.stage.claims),
        ({"asked": ("b",)}, lambda follower: follower.stage.claims),
    ],
)
def test_news_that_came_while_a_node_connected_count_as_soon_as_it_is_a_member(hall: Hall, news, effect):
    a, b = hall.node("a", 2, 2), hall.node("b", 2, 2)
    b.connects = False
    a.join()
    joined = b.join()
    hall.settle()
    a.deaf = True  # as leader, it would take the news back
    hall.back_door.set_state(encode_register(rewritten(hall.register, "news", **news)), hall.back_door.get_state()[1])
    hall.settle()
    assert not effect(b.session.follower)
    b.tell(Connected(hall.register.round_id, None))
    hall.settle()
    assert joined.done()
    assert effect(b.session.follower)


def test_a_leader_needs_no_push_to_open_the_store_of_its_own_round(hall: Hall):
    hall.pushes = False
    hall.node("a").join()
    hall.settle()
    assert hall.register.bootstrap is not None


@pytest.mark.parametrize("are_dead", [True, False])
def test_more_silent_hosts_than_the_register_takes_are_asked_in_turn_if_the_first_are_dead(hall: Hall, are_dead):
    first, *others = in_a_round(hall, *(f"n{number}" for number in range(71)), low=71)
    revision = hall.register.revision
    for node in others:
        node.over = are_dead
        first.tell(PeerSilent(node.session.reporter.node_id, True))
    hall.advance(4.5)
    assert len(hall.back_door.roster().withdrawn) == (70 if are_dead else 0)
    assert are_dead or hall.register.revision == revision + 2
    assert not hall.register.asked


def test_a_node_that_closes_an_old_round_after_a_loss_of_data_does_not_end_the_newer_one(hall: Hall):
    old, survivor = in_a_round(hall, "old", "survivor")
    old.cut = True
    survivor.join()
    hall.advance(40.0)
    assert hall.register.round == 2
    hall.store.wipe()
    old.cut, survivor.cut = False, True
    old.close()
    hall.advance(2.0)
    assert (hall.register.round, hall.register.closed.by) == (1, "old")
    old.leave()
    survivor.cut = False
    hall.advance(6.0)
    assert (hall.register.round, hall.register.closed) == (2, None)
    assert survivor.session.follower.news.closed is None
