"""A store that answers late."""

from __future__ import annotations

from itertools import pairwise
from typing import Any

import pytest

from rdzv_core.events import (
    DecisionDropped,
)
from rdzv_engine.node.base.orders import (
    Call,
)
from tests.engine.node.sessions import SessionCluster, in_a_round, run_until, slow_down


def test_a_decision_that_took_too_long_is_made_anew(cluster: SessionCluster):
    a, b = cluster.node("a", 2, 4), cluster.node("b", 2, 4)
    joined = a.join()
    b.join()

    def slow(call: Call) -> None:
        if call.name == "publish":
            a.before = lambda call: None
            cluster.now += 2.5
            cluster.back_door.withdraw("b", 99, 15.0)
            b.over = True

    a.before = slow
    cluster.advance(4.0)
    assert a.count()["publish"] == 1, "the first was dropped, and alone a is too few"
    assert cluster.register is None
    assert [(event.dropped, event.reason) for event in a.events if isinstance(event, DecisionDropped)] == [
        ("round 1 with 2 members", "1 of at least 2 nodes are at the barrier")
    ]
    cluster.node("c", 2, 4).join()
    cluster.advance(1.1)
    assert joined.result(0).assignment.member_count == 2


@pytest.mark.parametrize("only", ["", "publish"], ids=["all calls", "publish"])
@pytest.mark.parametrize("seconds", [1.1, 2.5, 4.0])
def test_a_slow_store_makes_a_round_late_and_no_work_is_done_twice(cluster: SessionCluster, seconds: float, only: str):
    a = cluster.node("a")
    slow_down(cluster, a, seconds, only)
    joined = a.join(timeout=600)
    run_until(cluster, a, joined.done)
    assert joined.result(0).assignment.round == 1
    calls = a.count()
    says_it_lags = seconds > 1.25 and not only  # in place of a keep-alive
    assert (calls["announce"], calls["publish"], calls["set_state_for"]) == (1 + says_it_lags, 1, 1)
    assert cluster.back_door.page(cluster.register.round_id, 0) is not None
    assert not any(isinstance(event, DecisionDropped) for event in a.events)


@pytest.mark.parametrize("seconds", [3.0, 4.0])
def test_a_record_outlasts_calls_that_are_several_slow_requests(cluster: SessionCluster, seconds: float):
    """As on etcd."""
    a = cluster.node("a")

    def wait(call: Call) -> None:
        cluster.now += seconds * (2 if call.name in ("announce", "keep_alive", "publish", "set_state_for") else 1)
        assert cluster.now < 400, "no round in 300 s"

    a.before = wait
    joined = a.join(timeout=600)
    run_until(cluster, a, joined.done)
    calls = a.count()
    assert (calls["announce"], calls["publish"], calls["set_state_for"]) == (2, 1, 1), "it says once that it is slow"
    assert not any("does not lead" in line for line in map(str, a.session.reporter.story))


def test_slow_keep_alives_are_rarer_and_last_longer_until_one_is_fast(cluster: SessionCluster):
    (a,) = in_a_round(cluster, "a")
    sent: list[tuple[float, float]] = []

    def wait(call: Call) -> None:
        if call.name in ("keep_alive", "announce"):  # the second one says that it is slow
            assert (
                len(sent) < 2 or a.session.cut_off_members.own_heartbeat(a.session.follower.stage, cluster.now) is None
            )
            sent.append((cluster.now, call.args[-1]))
            assert len(sent) < 10, "it has time for nothing else"
            assert len(sent) != 5 or a.session.contact.record_safe_seconds < 15, (
                "this one may shorten the TTL unanswered"
            )
            cluster.now += 8.0 * (len(sent) <= 3)

    a.before = wait
    run_until(cluster, a, lambda: len(sent) >= 6)
    assert [ttl for _, ttl in sent] == [15, 60, 60, 60, 15, 15]
    assert [later[0] - earlier[0] for earlier, later in pairwise(sent)] == pytest.approx([8, 20, 20, 5, 5])


def test_a_new_leader_sends_keep_alives_while_it_reads_many_pages(cluster: SessionCluster):
    old, new, *others = in_a_round(cluster, *(f"n{number:02}" for number in range(40)))
    for node in (*others, old):
        node.leave()
        node.go()
    slow_down(cluster, new, 4.0, "page")
    run_until(cluster, new, lambda: new.session.lease.members)
    names = [call.name for call in new.calls]
    assert names.count("page") == 5
    assert "page,page,page" not in ",".join(names), "its record would expire"


def test_a_late_decision_gets_new_pages_if_its_members_have_changed(cluster: SessionCluster):
    a, b, c = (cluster.node(name, 2, 2) for name in "abc")
    joined = [node.join() for node in (a, b, c)]

    def replace_b(call: Call) -> None:
        if call.name == "publish" and not b.over:
            cluster.now += 2.5
            cluster.back_door.withdraw("b", 99, 15.0)
            b.over = True

    a.before = replace_b
    cluster.advance(4.0)
    assert len({call.args[0] for call in a.calls if call.name == "publish"}) == 2
    assert joined[0].result(0).assignment.round == joined[2].result(0).assignment.round == 1


def test_leader_rereads_the_roster_if_it_was_paused_during_the_read(cluster: SessionCluster):
    """One slow read is not a slow store. Its answer is old: it has a node that has left since."""
    a, b = cluster.node("a", 2, 4), cluster.node("b", 2, 4)
    a.join()
    b.join()
    cluster.settle()
    cluster.pushes, cluster.now, read = False, cluster.now + 1.5, a.backend.roster

    def stand_still(*arguments: Any) -> Any:
        answer, a.backend.roster = read(*arguments), read
        cluster.now += 4.0
        cluster.back_door.withdraw("b", 99, 15.0)
        b.over = True
        return answer

    a.backend.roster = stand_still
    cluster.advance(5.0)
    assert b.over
    assert cluster.register is None


@pytest.mark.parametrize(("seconds", "is_named"), [(0.01, False), (1.5, True)])
def test_a_join_that_times_out_says_if_the_store_is_slow(cluster: SessionCluster, seconds: float, is_named: bool):
    a = cluster.node("a", 2, 2)
    slow_down(cluster, a, seconds)
    joined = a.join(timeout=10)
    run_until(cluster, a, joined.done)
    assert ("The backend is slow: a call takes 1.5 s" in str(joined.exception(0))) == is_named
