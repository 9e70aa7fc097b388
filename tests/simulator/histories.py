"""Hand-written histories, for the checks that no mutation fires.

Most begin with a healthy job, and then let a node do one thing that the real code never does.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from typing import Any
from unittest.mock import Mock, patch

from msgspec import structs

from rdzv_core.events import RoundCompleted, RunClosed
from rdzv_engine.machine.state.register import Bootstrap, Closed, Page, Register, next_revision
from rdzv_engine.node.base.orders import Call
from rdzv_engine.wire import encode_page, encode_record, encode_register
from tests.simulator.checks.i4_no_overlap import NoOverlap
from tests.simulator.journal import Journal
from tests.simulator.node import Node
from tests.simulator.plan import Fault, GiveNotice, NextJob, NodePlan, OutsideWrite, Plan
from tests.simulator.world import World

History = Callable[[], None]

HISTORIES: dict[History, str] = {}
"""Each history, and the name of the check that it must fire."""

BY_HAND = Closed(by="a person", outcome="closed", reason="enough", at="noon")


def fires(check: str) -> Callable[[History], History]:
    """Register a history."""

    def register(history: History) -> History:
        HISTORIES[history] = check
        return history

    return register


# --- steps of a history --------------------------------------------------------------------------------------


def running_job(*faults: Fault, next_job: NextJob | None = None) -> World:
    """Return a job 20 s after its start. Its nodes are ``n0.0`` and ``n1.0``."""
    nodes = (NodePlan(), NodePlan())
    world = World(Plan(seed=0, nodes=nodes, min_nodes=2, max_nodes=2, work=100.0, faults=faults, next_job=next_job))
    world.play_until(20.0)
    return world


def stored(world: World) -> Register:
    """Return the register that the store holds."""
    assert world.register is not None
    return world.register


def call_store(node: Node, name: str, *args: object) -> None:
    """Make a call in the node's name, of which its session knows nothing."""
    world = node.world
    call = Call(name, args)
    request = world.checker.describe_request(node, call)
    world.apply(node, call, request)
    world.store_changed()


def write(world: World, **changes: Any) -> None:
    """Let the first node write the next revision of the register."""
    register = next_revision(stored(world), "forged", **changes)
    _, token = world.register_now
    call_store(world.nodes[0], "set_state", encode_register(register), token)


def announce(node: Node, **changes: Any) -> None:
    """Replace the node's record."""
    record = replace(node.session.presence.identity, seq=100, **changes)
    call_store(node, "announce", node.node_id, record.seq, encode_record(record), 15.0)


def form_round(world: World, ranks: tuple[int, int] = (0, 1), **changes: Any) -> None:
    """Let the first node publish and write round 2."""
    page = Page(round_id="forged", rank_by_id={"n0.0": ranks[0], "n1.0": ranks[1]})
    call_store(world.nodes[0], "publish", page.round_id, [encode_page(page)], 60.0)
    write(world, round=2, round_id=page.round_id, **changes)


def return_again(node: Node, **changes: Any) -> None:
    """Let a member return from its round once more, with these changes in its assignment."""
    joined = node.agent.joined
    assert joined is not None
    assignment = structs.replace(joined.assignment, **changes)
    node.world.checker.on_return(node, structs.replace(joined, assignment=assignment))


def completed(node_id: str, *, rank: int = 0, world: int = 2, number: int = 1) -> RoundCompleted:
    """Return the event of a node that returns from a round."""
    return RoundCompleted(
        run_id="run", node_id=node_id, backend="memory", round=number, round_id="id", rank=rank, world=world, waited=0
    )


def fall_back_to_first_job(jobs: int) -> World:
    """Run jobs of one node in a row. During the last, the store returns to a snapshot with the end of the first."""
    world = World(Plan(seed=0, nodes=(NodePlan(),), min_nodes=1, max_nodes=1, work=1.0, reruns=jobs - 1))
    while not world.is_closed or world.nodes:
        world.agenda.step()
    snapshot = world.store.snapshot()

    while len(world.truth.rounds) < jobs:
        world.agenda.step()
    world.job.work = 100.0
    world.play_until(30.0)

    world.fall_back(snapshot)
    world.play_until(60.0)
    return world


@fires("check_leader_has_not_seen_member")
def _a_round_overlaps_long_after_a_restart_was_called_off() -> None:
    world = World(Plan(seed=0, nodes=(NodePlan(), NodePlan()), min_nodes=2, max_nodes=2, work=100.0, leave_timeout=5.0))
    world.play_until(20.0)
    assert world.truth.latest is not None
    world.truth.latest.told_at = 1.0
    write(world, reason="the restart is called off")
    NoOverlap(world).on_new_round(Mock(node=world.nodes[0], **{"request.believed_live": frozenset({"n1.0"})}))


# --- what nodes report ---------------------------------------------------------------------------------------


@fires("check_reported_rank_is_in_range")
def _a_node_reports_rank_2_of_2() -> None:
    Journal().hear(completed("a", rank=2))


@fires("check_reports_agree")
def _two_nodes_report_one_rank() -> None:
    journal = Journal()
    journal.hear(completed("a"))
    journal.hear(completed("b"))


@fires("check_reports_agree")
def _two_nodes_report_different_sizes() -> None:
    journal = Journal()
    journal.hear(completed("a"))
    journal.hear(completed("b", rank=1, world=3))


@fires("check_reports_agree")
def _two_nodes_report_different_numbers_for_one_round() -> None:
    journal = Journal()
    journal.hear(completed("a"))
    journal.hear(completed("b", rank=1, number=2))


@fires("check_reported_rounds_grow")
def _a_node_reports_a_round_twice() -> None:
    journal = Journal()
    journal.hear(completed("a"))
    journal.hear(completed("a", rank=1))


@fires("check_no_round_is_reported_after_end")
def _a_node_reports_a_round_after_the_end() -> None:
    journal = Journal()
    journal.hear(RunClosed(run_id="run", node_id="a", backend="memory", by="b", outcome="closed", reason="enough"))
    journal.hear(completed("a"))


# --- what nodes write ----------------------------------------------------------------------------------------


@fires("check_ranks_are_complete")
def _the_pages_have_one_rank_twice() -> None:
    form_round(running_job(), ranks=(0, 0))


@fires("check_pages_come_first")
def _a_round_is_written_without_pages() -> None:
    write(running_job(), round=2, round_id="forged")


@fires("check_member_has_announced")
def _a_member_has_given_its_round_up_before() -> None:
    world = running_job()
    announce(world.nodes[0], last_left_round=2)
    form_round(world)


@fires("check_member_has_same_rules")
def _a_member_has_another_maximum() -> None:
    world = running_job()
    announce(world.nodes[0], max_nodes=3)
    form_round(world)


@fires("check_no_life_follows_close_by_hand")
def _a_new_life_replaces_a_close_by_hand() -> None:
    world = running_job()
    write(world, closed=BY_HAND)
    form_round(world, life="next", closed=None)


@fires("check_no_round_forms_in_closed_run")
def _a_closed_register_gets_a_new_round() -> None:
    world = running_job()
    write(world, closed=BY_HAND)
    form_round(world)


@fires("check_no_node_knows_of_end")
def _a_round_forms_after_an_end_that_the_store_has_lost() -> None:
    world = running_job()
    while_open = world.store.snapshot()
    write(world, closed=BY_HAND)
    world.nodes[1].session.replica.own_job_register = stored(world)

    world.fall_back(while_open)
    form_round(world)


@fires("check_member_is_of_this_life")
def _the_members_of_a_failed_job_are_in_the_next() -> None:
    world = running_job()
    world.nodes[0].agent.faults = world.plan.max_restarts + 1
    write(world, closed=replace(BY_HAND, outcome="failed"))
    form_round(world, life="next", previous_life=stored(world).life, closed=None)


@fires("check_live_job_keeps_its_run")
def _a_node_with_another_key_replaces_a_live_job() -> None:
    world = running_job()
    world.nodes[0].key = "another"
    write(world, life="next")


# --- what sessions return ------------------------------------------------------------------------------------


@fires("check_round_was_formed")
def _a_node_returns_from_an_unknown_round() -> None:
    return_again(running_job().nodes[0], round_id="unknown")


@fires("check_rank_is_that_of_pages")
def _both_nodes_return_as_rank_0() -> None:
    for node in running_job().nodes:
        return_again(node, rank=0)


@fires("check_rank_is_that_of_pages")
def _a_node_returns_with_another_size() -> None:
    return_again(running_job().nodes[0], member_count=3)


@fires("check_members_return_the_same")
def _a_node_returns_with_another_number() -> None:
    return_again(running_job().nodes[0], round=2)


@fires("check_members_return_the_same")
def _a_node_returns_with_another_address_of_rank_0() -> None:
    node = running_job().nodes[0]
    assert node.agent.joined is not None
    node.agent.joined = structs.replace(node.agent.joined, address=Bootstrap(addr="elsewhere", port=1))
    return_again(node)


@fires("check_no_return_from_replaced_round")
def _a_node_returns_from_round_1_after_round_2() -> None:
    world = running_job(OutsideWrite(at=25.0, restart=True))
    node = next(node for node in world.nodes if node.leading is None)
    first_round = node.agent.joined
    world.play_until(30.0)

    node.agent.joined = first_round
    return_again(node)


@fires("check_no_return_after_end")
def _a_node_returns_after_it_has_read_the_end() -> None:
    world = running_job()
    world.nodes[0].session.replica.last_seen = replace(stored(world), closed=BY_HAND)
    return_again(world.nodes[0])


@fires("check_session_is_consistent")
def _a_member_is_still_connecting() -> None:
    world = running_job()
    follower = world.nodes[0].session.follower
    follower.stage = structs.replace(follower.stage, connecting_to=stored(world).rank_0_address)
    world.play_until(30.0)


# --- what happens in the long run ----------------------------------------------------------------------------


@fires("check_exit_barrier_opens")
def _a_launcher_that_is_done_ignores_the_end() -> None:
    world = running_job(OutsideWrite(at=25.0, close=True))
    agent = world.nodes[0].agent
    agent.state = "barrier"
    with patch.object(agent, "look"):
        world.play_until(60.0)


@fires("check_schedule_ends")
def _the_workers_never_finish() -> None:
    World(Plan(seed=0, nodes=(NodePlan(),), min_nodes=1, max_nodes=1, work=10_000.0)).play_until(2_000.0)


@fires("check_same_command_goes_on")
def _the_same_command_gets_another_checksum() -> None:
    world = running_job(next_job=NextJob(at=25.0, end="signal", has_same_command=True))
    with patch("tests.simulator.next_job.FIRST_COMMAND", "cccccccc"):
        world.play_until(60.0)


@fires("check_notice_ends_round")
def _a_launcher_ignores_the_end_of_a_notice() -> None:
    world = running_job(GiveNotice(at=25.0, seconds=5.0, node=1))
    with patch.object(world.nodes[0].agent, "look"):
        world.play_until(60.0)


@fires("check_end_is_not_of_earlier_job")
def _a_node_does_not_recognise_the_job_before_its_own() -> None:
    with patch.object(Register, "is_older_than", return_value=False):
        fall_back_to_first_job(jobs=2)
