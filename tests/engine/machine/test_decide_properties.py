"""What holds for every decision, whatever the view."""

from __future__ import annotations

from dataclasses import replace
from itertools import pairwise

import pytest
from hypothesis import assume, given
from hypothesis import strategies as st

from rdzv_engine.machine.decide import Decision, Timers, WriteStamp, decide
from rdzv_engine.machine.state.record import Record
from rdzv_engine.machine.state.register import Closed, Register
from rdzv_engine.machine.state.rules import Policy, Rules
from rdzv_engine.machine.state.view import View, group_nodes
from tests.engine.machine.draw import FRESH, IDS, TIMES, all_rules, policies, timers, views

pytestmark = pytest.mark.slow


def decision_for(
    view: View, rules: Rules, policy: Policy, memory: Timers, now: float, fresh: WriteStamp = FRESH
) -> Decision:
    return decide(view, rules, policy, memory, now, fresh)


scenes = all_rules().flatmap(lambda rules: st.tuples(views(rules), st.just(rules), policies(), timers(), TIMES))


def is_inside(record: Record, register: Register, members: dict[str, int] | None) -> bool:
    """Rule 2, said once more."""
    if record.claim is not None:
        return record.claim.round_id == register.round_id
    return members is not None and record.node_id in members and record.last_left_round < register.round


@given(scenes)
def test_new_round_has_between_min_and_max_distinct_waiting_nodes(scene):
    view, rules, *_ = scene
    decision = decision_for(*scene)
    if not decision.member_ids:
        return

    assert rules.min_nodes <= len(decision.member_ids) <= rules.max_nodes
    assert len(set(decision.member_ids)) == len(decision.member_ids) == decision.register.member_count

    seated = [r for r in view.records if r.node_id in decision.member_ids]
    assert len(seated) == len(decision.member_ids)
    for record in seated:
        assert record.claim is None
        assert not record.is_done
        assert (record.min_nodes, record.max_nodes) == (rules.min_nodes, rules.max_nodes)


@given(scenes)
def test_new_round_number_exceeds_every_round_seen_so_far(scene):
    view, decision = scene[0], decision_for(*scene)
    if decision.member_ids:
        seen = [r.last_left_round for r in view.records] + [view.register.round if view.register else 0]
        assert decision.register.round == 1 + max(seen)

        mark = "loss" if group_nodes(view, overstayed=False).lost_count else ""
        assert decision.register.round_id == FRESH.round_id + mark
        assert (
            decision.register.rank_0_address,
            decision.register.must_restart,
            decision.register.legacy_finished_count,
        ) == (
            None,
            False,
            0,
        )


@given(scenes)
def test_new_round_waits_for_live_members_until_leave_timeout(scene):
    view, _, policy, memory, now = scene
    decision = decision_for(*scene)
    if not decision.member_ids or view.register is None:
        return

    still = [r for r in view.records if is_inside(r, view.register, view.rank_by_member)]
    finished = [r for r in still if r.is_done and view.register.must_restart]
    if len(still) > len(finished):  # then they have overstayed: told long ago, as this leader saw
        assert view.register.must_restart
        assert memory.must_leave_round_id == view.register.round_id
        assert now - memory.must_leave_since >= policy.leave_timeout
        assert "overstayed" in decision.register.reason


@given(scenes)
def test_member_is_replaced_only_after_it_has_withdrawn_or_is_known_lost(scene):
    view, decision = scene[0], decision_for(*scene)
    if not decision.member_ids or view.register is None or view.is_leader_informed or view.rank_by_member is None:
        return
    live = {r.node_id for r in view.records}
    silent = [n for n in view.rank_by_member if n not in live and n not in view.withdrawn_ids]
    absent_ids = [n for n in view.rank_by_member if n not in live]
    assert not silent or view.register.announced_lost_count >= len(absent_ids)


@given(scenes)
def test_the_nodes_of_a_closed_run_write_nothing_more(scene):
    view, *rest = scene
    if view.register is not None:
        closed = Closed(by="b", outcome="success", reason="all is done", at="noon")
        view = replace(view, register=replace(view.register, closed=closed))
        assert decision_for(view, *rest).register is None


@given(scenes)
def test_each_write_increments_the_revision_and_keeps_job_identity_and_rules(scene):
    view, decision = scene[0], decision_for(*scene)
    if decision.register is None:
        return
    assert decision.register.write_id == FRESH.write_id
    if view.register is None:
        assert (decision.register.life, decision.register.revision) == (FRESH.life, 1)
    else:
        assert decision.register.life == view.register.life
        assert decision.register.revision == view.register.revision + 1
        assert decision.register.rules == view.register.rules


@given(scenes)
def test_decide_is_deterministic(scene):
    assert decision_for(*scene) == decision_for(*scene)


@given(scenes)
def test_a_leader_that_waits_is_never_woken_in_the_past(scene):
    decision = decision_for(*scene)
    if decision.register is None and decision.wake_at is not None:
        assert decision.wake_at > scene[4]
    assert decision.why


@given(scenes)
def test_leader_stops_writing_when_nothing_changes(scene):
    """It says what there is to say in a few writes, and then nothing until something changes."""
    view, rules, policy, memory, now = scene

    for step in range(4):
        fresh = replace(FRESH, round_id=f"fresh-{step}", write_id=f"fresh-{step}")
        decision = decision_for(view, rules, policy, memory, now, fresh)
        if decision.register is None:
            return
        memory = decision.timers
        members = (
            {n: rank for rank, n in enumerate(decision.member_ids)} if decision.member_ids else view.rank_by_member
        )
        view = replace(view, register=decision.register, rank_by_member=members)

    raise AssertionError(f"still writes: {decision}")


@given(
    st.lists(st.floats(0.01, 20.0), min_size=2, max_size=len(IDS)),
    st.sampled_from([(2, 6), (2, 9), (3, 9), (1, 9)]),
    st.sampled_from([5.0, 30.0]),
)
def test_last_call_deadline_is_not_extended_by_later_arrivals(gaps, numbers, last_call):
    rules = Rules(min_nodes=numbers[0], max_nodes=numbers[1], keep_alive_interval=5.0, ttl=15.0)
    policy = Policy(last_call_seconds=last_call)
    assume(len(gaps) >= rules.min_nodes)
    arrivals = [sum(gaps[: i + 1]) for i in range(len(gaps))]
    due = arrivals[rules.min_nodes - 1] + last_call

    memory, live, wake_at, formed = Timers(), [], None, None
    events = [(at, i) for i, at in enumerate(arrivals)]
    while formed is None:
        if events and (wake_at is None or events[0][0] <= wake_at):
            now, i = events.pop(0)
            live.append(_node(IDS[i], rules))
        else:
            now = wake_at
        decision = decision_for(View(register=None, records=tuple(live)), rules, policy, memory, now)
        memory, wake_at = decision.timers, decision.wake_at
        if decision.member_ids:
            formed = now
        elif wake_at is not None:
            assert wake_at == due

    full = arrivals[rules.max_nodes - 1] if len(arrivals) >= rules.max_nodes else due
    assert formed == min(due, full)


@given(st.lists(st.tuples(st.floats(0.1, 10.0), st.booleans()), min_size=1, max_size=12))
def test_leader_waits_exactly_two_intervals_after_the_register_is_lost(looks):
    """A leader that met a loss looks again and again: it holds still up to the tenth second, and not after it."""
    rules = Rules(min_nodes=2, max_nodes=2, keep_alive_interval=5.0, ttl=15.0)
    records = tuple(replace(_node(n, rules), last_left_round=3) for n in "ab")
    memory, now, begun = Timers(), 0.0, None

    for gap, unfit in looks:
        now += gap
        begun = now if begun is None else begun
        view = View(register=None, records=records, is_leader_informed=not unfit)
        decision = decision_for(view, rules, Policy(), memory, now)
        memory = decision.timers

        assert bool(decision.member_ids) == (now >= begun + 10.0)
        if decision.member_ids:
            return


@given(st.lists(TIMES, min_size=2, max_size=6, unique=True).map(sorted))
def test_leave_timeout_counts_from_when_the_leader_first_sees_the_restart(times):
    rules = Rules(min_nodes=1, max_nodes=3, keep_alive_interval=5.0, ttl=15.0)
    register = Register(
        life="life",
        revision=1,
        write_id="w",
        rules=rules,
        round=1,
        round_id="r1",
        member_count=2,
        announced_waiting_count=1,
        reason="x",
    )
    view = View(
        register=register,
        records=(_node("a", rules), replace(_node("b", rules), last_left_round=1)),
        rank_by_member={"a": 0, "b": 1},
        is_leader_informed=True,
    )
    policy, memory = Policy(leave_timeout=300.0), Timers()

    for now, _ in pairwise([*times, 0.0]):
        decision = decision_for(view, rules, policy, memory, now)
        memory = decision.timers

        assert bool(decision.member_ids) == (now >= times[0] + 300.0)
        if decision.member_ids:
            assert decision.member_ids == ("b",)


def _node(node_id: str, rules: Rules) -> Record:
    return Record(
        node_id=node_id,
        seq=1,
        addr="h",
        pid=1,
        local_id=0,
        min_nodes=rules.min_nodes,
        max_nodes=rules.max_nodes,
    )
