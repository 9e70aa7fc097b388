"""The limits that protocol.md names. Each is real, and its exception covers it.

If one of these fails because the limit is gone, delete the exception and its sentence too.
"""

from __future__ import annotations

from dataclasses import replace

import pytest

from tests.simulator.histories import fall_back_to_first_job
from tests.simulator.plan import BadHost, NextJob, NodePlan, Partition, Pause, Plan, PowerOff, Rollback, SlowStore
from tests.simulator.world import World

THREE_NODES = Plan(seed=1, nodes=(NodePlan(),) * 3, min_nodes=2, max_nodes=3, work=70.0)


def played(plan: Plan) -> World:
    world = World(plan)
    outcome = world.play()
    assert outcome.ok, outcome.sentence
    return world


def test_a_job_survives_a_snapshot_with_the_end_of_the_job_before():
    (node,) = fall_back_to_first_job(jobs=2).nodes
    assert node.agent.state == "running"


def test_a_snapshot_with_the_end_of_an_even_earlier_job_ends_the_running_one():
    assert fall_back_to_first_job(jobs=3).nodes == []


def test_a_spare_restores_a_loss_from_the_old_primary_and_costs_at_most_one_restart():
    nodes = (NodePlan(), NodePlan(start=2.366), NodePlan())
    faults = (
        Partition(at=9.367, seconds=15.326, nodes=(0, 2)),
        Rollback(at=24.693, lost=15.326),
        Partition(at=24.683, seconds=41.344, nodes=(1,)),
    )
    world = World(Plan(seed=5012, nodes=nodes, min_nodes=1, max_nodes=2, work=90.0, faults=faults))
    world.play_until(66.0)
    assert not world.register.announced_lost_count

    while not world.register.announced_lost_count:
        assert world.nodes, "the job has ended without that loss"
        world.agenda.step()
    outcome = world.play()
    assert outcome.closed == "success"
    assert outcome.rounds <= 2


def test_a_late_push_after_a_rollback_loses_a_member_whose_record_is_back():
    """The second rollback drops the record of the new node, and the round forms from a push that still has it."""
    nodes = (NodePlan(start=1.638), NodePlan(start=29.938))
    faults = (Rollback(at=24.301, lost=5.0), Rollback(at=31.52, lost=5.0))
    world = World(Plan(seed=2417, nodes=nodes, min_nodes=2, max_nodes=2, work=50.0, push_delay=3.0, faults=faults))
    world.play_until(35.0)

    while not world.register.announced_lost_count:
        assert world.nodes, "the job has ended without that loss"
        world.agenda.step()
    assert len(world.live_ids) == 2

    outcome = world.play()
    assert outcome.closed == "success", outcome.sentence
    assert outcome.rounds <= 2


@pytest.mark.parametrize(("has_history", "lives"), [(True, 1), (False, 2)])
def test_only_the_history_keeps_a_frozen_node_out_of_the_next_job(has_history: bool, lives: int):
    next_job = NextJob(at=16.0, end="close", after=25.0, has_same_command=True, frozen_for=55.0)
    plan = replace(THREE_NODES, seed=101955, collective="hang", leave_notice=20.0, slow_save=400.0)
    world = played(replace(plan, next_job=next_job, has_history=has_history))

    (frozen,) = world.second_job.frozen
    own_rounds = [formed for formed in world.truth.rounds.values() if frozen in formed.returned]
    assert len({formed.register.life for formed in own_rounds}) == lives


@pytest.mark.parametrize(("arrival", "round_then"), [(11.0, 2), (16.0, 1)])
def test_a_new_node_restarts_the_round_only_until_the_record_of_a_cut_off_member_expires(arrival, round_then):
    nodes = (NodePlan(start=1.5), NodePlan(start=1.9), NodePlan(start=1.0), NodePlan(start=arrival))
    plan = replace(THREE_NODES, nodes=nodes, max_nodes=4, last_call=6.0, scale_up_delay=15.0, leave_notice=20.0)
    world = World(replace(plan, faults=(Partition(at=13.0, seconds=50.0, nodes=(0,)),)))
    world.play_until(60.0)
    assert world.register.round == round_then
    assert world.play().ok


def test_a_failure_during_a_notice_need_not_name_its_host():
    nodes = (NodePlan(start=1.473), NodePlan(), NodePlan())
    plan = replace(THREE_NODES, seed=103720, nodes=nodes, last_call=1.0, leave_notice=20.0, work=20.0)
    played(replace(plan, faults=(BadHost(at=21.348, seconds=1.695, node=1),)))


@pytest.mark.parametrize(("leave_timeout", "restarts"), [(60.0, 0), (8.0, 1)])
def test_a_loss_costs_a_restart_only_if_leave_timeout_ends_before_the_ttl(leave_timeout: float, restarts: int):
    faults = (PowerOff(at=5.5, node=2),)
    world = played(replace(THREE_NODES, seed=93, peer_connections=False, leave_timeout=leave_timeout, faults=faults))
    assert max(node.agent.restarts_used for node in world.by_id.values()) == restarts


@pytest.mark.parametrize(("delay", "keeps_restarting"), [(3.5, False), (4.86, True), (5.5, False)])
def test_a_node_whose_join_outlasts_its_record_restarts_the_job_again_and_again(delay: float, keeps_restarting: bool):
    nodes = (NodePlan(), NodePlan(start=0.352), NodePlan(start=33.099))
    faults = (SlowStore(at=6.269, seconds=300.0, delay=delay, node=1),)
    world = played(Plan(seed=70, nodes=nodes, min_nodes=1, max_nodes=4, join_timeout=400.0, work=150.0, faults=faults))
    assert (len(world.truth.rounds) > 4) == keeps_restarting


def test_a_dead_host_is_replaced_while_each_call_takes_most_of_an_interval():
    faults = SlowStore(at=8.0, seconds=600.0, delay=3.6), PowerOff(at=80.0, node=0)
    plan = Plan(seed=0, nodes=(NodePlan(),) * 3, min_nodes=2, max_nodes=3, faults=faults)
    world = World(replace(plan, collective="hang", join_timeout=900.0, work=900.0))
    world.play_until(300.0)
    assert len(world.truth.rounds) == 2


@pytest.mark.parametrize(("after", "is_refused"), [(0.1, True), (16.0, False)])
def test_a_job_that_dies_before_its_first_round_may_keep_the_next_out_for_a_ttl(after: float, is_refused: bool):
    """The first leader is cut off before it can form the round, and its lease ends before the others' records."""
    nodes = (NodePlan(), NodePlan(start=12.0), NodePlan(start=12.0))
    next_job = NextJob(at=14.0, end="suspend", after=after, frozen_for=60.0, is_overridden=True)
    faults = (Partition(at=1.0, seconds=13.0, nodes=(0,)),)
    world = played(replace(THREE_NODES, nodes=nodes, max_nodes=2, next_job=next_job, faults=faults))
    assert any("different arguments" in node.agent.outcome for node in world.second_job.nodes) == is_refused


def test_a_node_with_a_new_key_is_refused_if_it_is_frozen_until_its_join_times_out():
    next_job = NextJob(at=5.0, end="kill", second_key="two")
    faults = (Pause(at=10.0, seconds=125.0, node=0),)
    world = played(
        replace(THREE_NODES, nodes=(NodePlan(),), min_nodes=1, max_nodes=1, next_job=next_job, faults=faults)
    )
    assert "another run key" in world.by_id["n0.1"].agent.outcome


def is_new_key_refused(world: World) -> bool:
    """The refusal names the option or its variable."""
    return any("RDZV_RUN_KEY" in node.agent.outcome for node in world.second_job.nodes)


@pytest.mark.parametrize(("join_timeout", "is_refused"), [(15.0, True), (30.0, False)])
def test_a_new_key_is_refused_if_its_join_times_out_before_closed_ttl(join_timeout: float, is_refused: bool):
    next_job = NextJob(at=10.0, end="suspend", after=25.0, frozen_for=100.0, first_key="one", second_key="two")
    world = played(replace(THREE_NODES, join_timeout=join_timeout, closed_ttl=20.0, next_job=next_job))
    assert is_new_key_refused(world) == is_refused


@pytest.mark.parametrize(("after", "is_refused"), [(0.1, True), (16.0, False)])
def test_records_of_a_job_without_a_round_may_keep_a_new_key_out(after: float, is_refused: bool):
    """The leader dies first, so a new node gets the lease while the other records remain."""
    nodes = (NodePlan(), NodePlan(start=0.5), NodePlan(start=0.5))
    next_job = NextJob(at=14.0, end="kill", after=after, first_key="one", second_key="two")
    faults = (PowerOff(at=2.0, node=0),)
    world = played(Plan(seed=1, nodes=nodes, min_nodes=5, max_nodes=5, next_job=next_job, faults=faults))
    assert is_new_key_refused(world) == is_refused


@pytest.mark.parametrize(("delay", "is_refused"), [(5.5, True), (0.5, False)])
def test_records_with_a_stretched_ttl_keep_a_new_key_out(delay: float, is_refused: bool):
    next_job = NextJob(at=40.0, end="power", after=25.0, first_key="one", second_key="two")
    faults = (SlowStore(at=8.0, seconds=30.0, delay=delay),)
    world = played(replace(THREE_NODES, work=200.0, next_job=next_job, faults=faults))
    assert is_new_key_refused(world) == is_refused
