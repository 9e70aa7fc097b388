"""A node that was cut off from the store, or is slow, never acts on old news."""

from __future__ import annotations

from concurrent.futures import Future
from dataclasses import replace
from random import Random
from typing import Any

import pytest

from rdzv_core.errors import RendezvousClosedError, RendezvousConnectionError
from rdzv_core.events import RegisterRepublished
from rdzv_engine.machine.abilities import MINOR
from rdzv_engine.machine.record import Record, able_to_lead
from rdzv_engine.machine.register import rewritten
from rdzv_engine.machine.rules import Rules
from rdzv_engine.node.contact import Contact
from rdzv_engine.node.orders import Call, Close, PeerTold, StateSeen
from rdzv_engine.wire import decode_record, encode_record, encode_register
from tests.engine.node.hall import RUN, Hall, Puppet

DAY = 86400.0
RULES = Rules(min_nodes=1, max_nodes=2, interval=5.0, ttl=15.0)


@pytest.fixture
def hall() -> Hall:
    return Hall()


def members(hall: Hall, *names: str) -> list[Puppet]:
    """They are in one round of a job that can go on with one node. The first leads."""
    nodes = [hall.node(name, 1, len(names)) for name in names]
    joins = [node.join() for node in nodes]
    hall.advance(2.0)
    assert all(join.result(0).assignment.world == len(names) for join in joins)
    return nodes


def ends_job(hall: Hall, node: Puppet, outcome: str) -> None:
    node.tell(Close(outcome, "it is over", outcome != "closed", 5.0, Future()))
    hall.settle()
    node.leave()
    hall.settle()


def left_behind(hall: Hall, outcome: str) -> Puppet:
    """A member that was cut off while the other ran another round, and ended the job."""
    stays, away = members(hall, "a", "b")
    away.cut = True
    hall.advance(20.0)
    stays.join()
    hall.advance(2.0)
    ends_job(hall, stays, outcome)
    return away


# --- the end of a job -------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("outcome", "history_ttl", "seconds"),
    [("success", 0.0, 275.0), ("failed", 0.0, 275.0), ("closed", DAY, 75.0), ("success", DAY, 400.0)],
)
def test_a_node_that_returns_late_learns_of_the_end(hall: Hall, outcome: str, history_ttl: float, seconds: float):
    hall.history_ttl = history_ttl
    away = left_behind(hall, outcome)
    hall.advance(seconds)
    away.cut = False
    hall.advance(20.0)
    news = away.session.follower.news
    assert (news.outcome, news.waiting, news.is_left_behind) == (outcome, 1, True)
    assert not [event for event in away.events if isinstance(event, RegisterRepublished)]


def test_a_node_that_returns_stays_out_of_the_next_job(hall: Hall):
    hall.history_ttl = DAY
    away = left_behind(hall, "closed")
    hall.advance(61.0)
    hall.node("c", 1, 2).join()
    hall.advance(2.0)
    away.cut = False
    hall.advance(2.0)
    assert away.session.follower.news.outcome == "closed"


def test_the_end_of_an_earlier_job_does_not_end_one_whose_register_is_lost(hall: Hall):
    hall.history_ttl = DAY
    ends_job(hall, *members(hall, "a"), "success")
    (node,) = members(hall, "b")
    node.over = True  # suspended, for longer than anything but the history stays
    hall.advance(3600.0)
    assert hall.register is None
    node.over = False
    hall.advance(20.0)
    assert (hall.register.round, hall.register.closed, node.session.follower.waiting) == (1, None, 0)


@pytest.mark.parametrize("is_refused", [False, True])
def test_a_node_waits_for_a_history_that_does_not_answer_but_not_for_one_that_refuses_it(hall: Hall, is_refused: bool):
    def fail(call: Call) -> None:
        if call.name == "history":
            raise RendezvousConnectionError("No history.", permanent=is_refused)

    (node,) = members(hall, "a")
    node.before = fail
    hall.store.wipe()
    hall.advance(6.0)
    assert (hall.register is not None) == is_refused


def test_a_refusal_that_begins_with_the_history_does_not_hide_the_end(hall: Hall):
    def change_password(call: Call) -> None:
        if refused or call.name == "history":
            refused.append(call)
            raise RendezvousConnectionError("The password is wrong.", permanent=True)

    hall.history_ttl, refused = DAY, []
    away = left_behind(hall, "closed")
    hall.advance(61.0)
    hall.node("c", 1, 2).join()
    hall.advance(40.0)
    accept, away.before, away.cut = away.before, change_password, False
    hall.advance(10.0)
    away.before = accept
    hall.advance(20.0)
    assert refused
    assert away.session.follower.news.outcome == "closed"


# --- news from other nodes --------------------------------------------------------------------------------------


def test_a_store_that_answers_counts_and_not_the_peer(hall: Hall):
    _, node = members(hall, "a", "b")
    before = hall.register
    node.tell(PeerTold(rewritten(before, "peer", restart=True)))
    hall.advance(1.0)
    node.cut = True
    hall.advance(6.0)
    assert (node.session.follower.waiting, hall.register) == (0, before)


@pytest.mark.parametrize("changes", [{"revision": 0}, {"life": "other", "revision": 99}])
def test_old_news_and_that_of_another_job_stop_nobody(hall: Hall, changes: dict[str, Any]):
    _, node = members(hall, "a", "b")
    node.cut = True
    hall.advance(6.0)
    node.tell(PeerTold(replace(hall.register, restart=True, **changes)))
    hall.advance(1.0)
    assert node.session.follower.waiting == 0


def test_a_peer_confirms_what_the_store_pushed_just_before_it_went_away(hall: Hall):
    _, node = members(hall, "a", "b")
    node.cut = True
    hall.advance(6.0)
    register = rewritten(hall.register, "peer", restart=True)
    node.tell(StateSeen(encode_register(register), "a late push"))
    node.tell(PeerTold(register))
    hall.advance(1.0)
    assert node.session.follower.waiting == 1


def test_news_that_the_store_brings_too_costs_no_call(hall: Hall):
    _, node = members(hall, "a", "b")
    register = rewritten(hall.register, "peer", restart=True)
    node.count()
    node.tell(PeerTold(register))
    hall.settle()
    hall.store.poke(RUN, encode_register(register))
    hall.advance(1.0)
    assert (node.session.follower.waiting, node.count()) == (1, {})


def test_an_end_that_a_peer_has_told_is_not_undone_when_the_register_has_expired(hall: Hall):
    away = left_behind(hall, "closed")
    away.tell(PeerTold(hall.register))
    joining = away.join()
    hall.advance(75.0)
    away.cut = False
    hall.advance(20.0)
    assert isinstance(joining.exception(0), RendezvousClosedError)
    assert hall.register is None


# --- a leader that cannot stay informed -------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("seconds", "lags"),
    [
        ([1.2] * 6, False),
        ([0.1, 4.0, 0.1], False),
        ([1.3, 0.1, 1.3], True),
        ([5.1], True),
        ([5.1, *[0.1] * 5], True),
        ([5.1, *[0.1] * 6], False),
        ([0.1, None, None, 0.1, 0.1], False),
        ([0.1, None, 0.1, None, 0.1], True),
        ([None, 1.3], False),
    ],
)
def test_when_a_node_lags(seconds: list[float | None], lags: bool):
    """The times of its keep-alives; None for one that has failed."""
    contact = Contact(RULES, Random(0))
    for number, took in enumerate(seconds):
        sent = 10.0 * number
        if took is None:
            contact.failed("keep_alive", "no answer", sent)
        else:
            contact.time_keep_alive(sent, sent + took)
            contact.kept_alive(sent)
    assert contact.lags == lags


@pytest.mark.parametrize(
    ("fields", "is_able"), [({}, True), ({"lags": True}, False), ({"minor": 5}, False), ({"min_nodes": 2}, False)]
)
def test_to_which_node_a_slow_leader_gives_way(fields: dict[str, Any], is_able: bool):
    record = Record(node_id="n", seq=1, addr="h", pid=1, local_id=0, min_nodes=1, max_nodes=2, minor=MINOR)
    stored = decode_record(encode_record(replace(record, **fields)))
    assert bool(able_to_lead([stored], RULES)) == is_able


def test_an_outage_of_the_whole_store_makes_no_node_lag(hall: Hall):
    nodes = members(hall, "a", "b")
    hall.advance(13.0)
    for node in nodes:
        node.cut = True
        node.count()
    hall.advance(11.0)
    for node in nodes:
        node.cut = False
    hall.advance(60.0)
    assert [node.count()["announce"] for node in nodes] == [0, 0]


def test_a_store_that_answers_only_reads_is_given_up(hall: Hall):
    def fail(call: Call) -> None:
        if call.name in ("keep_alive", "announce"):
            raise RendezvousConnectionError("No writes.")

    (node,) = members(hall, "a")
    node.before = fail
    hall.advance(310.0)
    assert "longer than store_outage_timeout" in str(node.session.failure)
