"""Schedules by seed: whatever goes wrong, every invariant holds."""

from __future__ import annotations

import zlib
from dataclasses import replace

import pytest

from tests.simulator.draw import KINDS, crowd, draw, draw_extra
from tests.simulator.plan import (
    Crash,
    Deaf,
    FailWorkers,
    NodePlan,
    Partition,
    PauseDecider,
    Plan,
    Rollback,
    SilentLink,
    SlowShutdown,
    SlowStore,
    Wipe,
)
from tests.simulator.shrink import explain
from tests.simulator.world import play

CHUNK = 25
EACH_KIND = 8


def assert_invariants_hold(plan: Plan) -> None:
    outcome = play(plan)
    assert outcome.ok, explain(outcome)


@pytest.mark.parametrize("first", range(0, 100, CHUNK))
def test_every_invariant_holds_under_faults_of_any_kind(first: int):
    for seed in range(first, first + CHUNK):
        for plan in (draw(seed), *draw_extra(seed)):
            assert_invariants_hold(plan)


@pytest.mark.before_release
@pytest.mark.slow
@pytest.mark.parametrize("kind", sorted(KINDS))
def test_every_invariant_holds_under_each_kind_of_fault(kind: str):
    first = zlib.crc32(kind.encode())
    for seed in range(first, first + EACH_KIND):
        assert_invariants_hold(draw(seed, kinds=[kind]))


@pytest.mark.parametrize("nodes", [1, 2, 5, 64, 200])
def test_nodes_without_faults_form_one_round_and_succeed(nodes: int):
    outcome = play(crowd(seed=nodes, nodes=nodes))
    assert outcome.ok, outcome.sentence
    assert (outcome.rounds, outcome.returns, outcome.closed) == (1, nodes, "success")


@pytest.mark.parametrize("seed", range(20))
def test_a_drawn_plan_without_faults_succeeds(seed: int):
    outcome = play(draw(seed, faults=0))
    assert outcome.ok, explain(outcome)
    assert outcome.closed == "success"


def test_a_leader_does_not_give_way_to_a_node_that_died_before_it_could_report_its_lag():
    assert_invariants_hold(draw(7311320))


def test_a_leader_reads_the_roster_again_after_it_was_frozen():
    faults = (
        SlowShutdown(at=13.793, seconds=32.641, node=2),
        FailWorkers(at=14.793, node=2),
        Crash(at=16.767, node=3),
        Partition(at=11.927, seconds=15.599, nodes=(2,)),
        PauseDecider(at=11.927, seconds=8.884),
    )
    nodes = (NodePlan(), NodePlan(), NodePlan(), NodePlan(start=8.242))

    assert_invariants_hold(
        Plan(seed=6769, nodes=nodes, min_nodes=1, max_nodes=6, collective="hang", max_restarts=0, faults=faults)
    )


@pytest.mark.parametrize("min_nodes", [1, 2])
@pytest.mark.parametrize("away", [20.0, 30.0, 40.0])
def test_a_node_of_the_old_primary_replaces_neither_the_round_nor_the_end_of_the_others(min_nodes: int, away: float):
    """With a minimum of one, it has formed more rounds than they have."""
    faults = (
        Partition(at=20.0, seconds=17.0, nodes=(1, 2)),
        *(SilentLink(at=20.0, seconds=17.0, node=node) for node in (1, 2)),
        *(FailWorkers(at=at, node=0) for at in (21.0, 30.0, 33.0)),
        Rollback(at=37.0, lost=17.0),
        Partition(at=36.99, seconds=away, nodes=(0,)),
    )
    nodes = NodePlan(), NodePlan(start=0.3), NodePlan(start=0.5)

    outcome = play(
        Plan(seed=1, nodes=nodes, min_nodes=min_nodes, max_nodes=3, work=90.0, faults=faults), transcript=True
    )

    assert outcome.ok, explain(outcome)
    assert not [line for line in outcome.transcript if "n0.0 restored" in line]


SEGMENT_AND_SPARE = Plan(
    seed=0,
    nodes=(NodePlan(domain="x"), NodePlan(domain="x"), NodePlan(domain="x", start=1.0)),
    min_nodes=2,
    max_nodes=4,
    placement="domain",
    segment=2,
    work=40.0,
)


def test_a_spare_that_completes_no_segment_gives_up_when_all_members_are_lost():
    faults = Crash(at=20.0, node=0), Crash(at=20.0, node=1)
    assert_invariants_hold(replace(SEGMENT_AND_SPARE, faults=faults))


@pytest.mark.parametrize("seed", range(10))
def test_a_spare_that_completes_no_segment_restarts_no_round_after_a_loss_of_data(seed: int):
    """The seed decides whether the spare's record returns before that of a member."""
    outcome = play(replace(SEGMENT_AND_SPARE, seed=seed, faults=(Wipe(at=23.0),)))
    assert outcome.ok, explain(outcome)
    assert outcome.rounds == 1


def test_a_launcher_that_is_stuck_twice_stays_stuck_for_the_longer_time():
    faults = Deaf(at=9.0, seconds=90.0, node=0), Crash(at=11.0, node=1), Deaf(at=17.0, seconds=10.0, node=0)
    assert_invariants_hold(
        Plan(seed=58, nodes=(NodePlan(),) * 3, min_nodes=2, max_nodes=3, leave_timeout=12.0, faults=faults)
    )


def test_a_node_that_gets_a_rank_at_its_deadline_keeps_its_record_on_a_slow_store():
    faults = SlowStore(at=16.92, seconds=300.0, delay=4.0), Crash(at=36.853, node=1)
    nodes = (NodePlan(), NodePlan(), NodePlan(start=32.66))
    times = {"work": 60.0, "join_timeout": 30.0}
    plan = Plan(seed=5763, nodes=nodes, min_nodes=1, max_nodes=5, collective="independent", faults=faults, **times)
    outcome = play(replace(plan, last_call=1.0, regroup=0.5), transcript=True)
    assert outcome.ok, explain(outcome)
    assert [line for line in outcome.transcript if "got a rank just before the timeout" in line]
    assert not [line for line in outcome.transcript if "NOT KNOWN" in line]
