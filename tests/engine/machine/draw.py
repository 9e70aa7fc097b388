"""Hypothesis: views, registers and nodes from a small world, so that they often have to do with each other."""

from __future__ import annotations

from dataclasses import replace

from hypothesis import strategies as st

from rdzv_engine.machine.decide import TimedWait, Timers, WriteStamp
from rdzv_engine.machine.follow import Assignment, OwnState, PageLookup, PageState
from rdzv_engine.machine.state.record import Claim, Record
from rdzv_engine.machine.state.register import Bootstrap, Closed, Exclusion, Register
from rdzv_engine.machine.state.rules import PLACEMENTS, RESTARTS, Policy, Rules
from rdzv_engine.machine.state.view import View

IDS = [*"abcdef"]
FAULTY = Exclusion(reason="faulty")
ROUND_IDS = ["r1", "r2", "r3", "other"]
FRESH = WriteStamp(
    life="fresh-life", round_id="fresh-round", write_id="fresh-write", leader_id="leader", wall_time="noon"
)
TIMES = st.sampled_from([0.0, 0.5, 3.0, 10.0, 15.0, 30.0, 300.0, 1000.0])


def all_rules() -> st.SearchStrategy[Rules]:
    return st.sampled_from([(1, 1), (1, 3), (2, 2), (2, 3), (3, 5)]).map(
        lambda n: Rules(min_nodes=n[0], max_nodes=n[1], keep_alive_interval=5.0, ttl=15.0)
    )


@st.composite
def registers(draw: st.DrawFn) -> Register:
    number = draw(st.integers(0, 3))
    of_the_round = {}  # before round 1, these fields keep their defaults
    if number > 0:
        of_the_round = {
            "round_id": draw(st.sampled_from([f"r{number}", "other"])),
            "member_count": draw(st.integers(1, 5)),
            "rank_0_address": draw(st.none() | st.just(Bootstrap(addr="h", port=1))),
            "announced_waiting_count": draw(st.integers(0, 2)),
            "announced_lost_count": draw(st.integers(0, 2)),
            "legacy_finished_count": draw(st.integers(0, 1)),
            "is_restart_ordered": draw(st.booleans()),
            "drained": draw(st.sampled_from([{}, {}, {"h1": FAULTY}, {"a": FAULTY, "h2": FAULTY}])),
            "asks_for_claims": draw(st.booleans()),
        }

    return Register(
        life=draw(st.sampled_from(["life", "life", "another"])),
        revision=draw(st.integers(1, 6)),
        write_id="w",
        rules=draw(all_rules()),
        round=number,
        **of_the_round,
        reason="as was said",
        closed=draw(st.sampled_from([None] * 4 + [Closed(by="b", outcome="success", reason="done", at="noon")])),
    )


def known_registers() -> st.SearchStrategy[Register | None]:
    return st.none() | registers()


@st.composite
def nodes(draw: st.DrawFn) -> OwnState:
    number = draw(st.integers(1, 3))
    assignment = Assignment(life="life", round=number, round_id=f"r{number}", rank=0, member_count=2)
    return OwnState(
        node_id="n",
        addr="h1",
        rules=draw(all_rules()),
        last_left_round=draw(st.integers(0, 4)),
        last_member_round_id=draw(st.sampled_from(["", *ROUND_IDS])),
        assignment=draw(st.none() | st.just(assignment)),
        is_joining=draw(st.booleans()),
    )


@st.composite
def lookups(draw: st.DrawFn) -> PageLookup:
    state = draw(st.sampled_from([*PageState, PageState.READ]))
    return PageLookup(
        state=state,
        rank=draw(st.none() | st.integers(0, 3)) if state is PageState.READ else None,
        round_seen_at=-draw(st.sampled_from([0.0, 2.9, 3.0, 59.0, 60.0])),
    )


@st.composite
def records(draw: st.DrawFn, node_id: str, rules: Rules | None = None) -> Record:
    claim = draw(st.none() | st.none() | st.builds(Claim, round=st.integers(1, 4), round_id=st.sampled_from(ROUND_IDS)))
    wants = rules if rules is not None and draw(st.integers(0, 4)) else draw(all_rules())
    return Record(
        node_id=node_id,
        seq=1,
        addr=draw(st.sampled_from(["h1", "h2", "h10"])),
        pid=draw(st.integers(1, 2)),
        local_id=0,
        last_left_round=draw(st.integers(0, 4)),
        claim=claim,
        is_past_scale_up_delay=draw(st.booleans()),
        is_done=draw(st.sampled_from([False, False, True])),
        rank_hint=draw(st.none() | st.integers(0, 2)),
        min_nodes=wants.min_nodes,
        max_nodes=wants.max_nodes,
    )


@st.composite
def views(draw: st.DrawFn, rules: Rules | None = None) -> View:
    register = draw(registers() | registers() | st.none())
    if register is not None and rules is not None and draw(st.integers(0, 4)):
        register = replace(register, rules=rules)  # in most views, it agrees with the leader

    live = draw(st.permutations(IDS).flatmap(lambda ids: st.integers(0, len(ids)).map(lambda n: ids[:n])))
    members = None
    if register is not None and register.round_id and draw(st.integers(0, 3)):
        listed = draw(st.permutations(IDS))[: register.member_count]
        members = {node_id: rank for rank, node_id in enumerate(listed)}

    return View(
        register=register,
        records=tuple(draw(records(node_id, rules)) for node_id in live),
        withdrawn_ids=frozenset(draw(st.sets(st.sampled_from(IDS)))) - frozenset(live),
        rank_by_member=members,
        is_leader_informed=draw(st.booleans()),
    )


@st.composite
def policies(draw: st.DrawFn) -> Policy:
    return Policy(
        last_call_seconds=draw(st.sampled_from([0.1, 30.0])),
        regroup_seconds=draw(st.sampled_from([None, 0.0, 0.5])),
        leave_timeout=draw(st.sampled_from([10.0, 300.0])),
        restart_on_node_loss=draw(st.sampled_from(RESTARTS)),
        placement=draw(st.sampled_from(PLACEMENTS)),
    )


@st.composite
def timers(draw: st.DrawFn) -> Timers:
    since = st.none() | TIMES
    return Timers(
        min_nodes_since=draw(since),
        min_nodes_round_id=draw(st.sampled_from(["", *ROUND_IDS])),
        must_leave_since=draw(since),
        must_leave_round_id=draw(st.sampled_from(["", *ROUND_IDS])),
        ending_since=draw(since),
        data_loss_wait=draw(st.none() | st.builds(TimedWait, cause=st.just("a cause of its own"), until=TIMES)),
    )
