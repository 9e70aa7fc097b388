"""What each fault does to the world."""

from __future__ import annotations

import math
from dataclasses import replace
from typing import TYPE_CHECKING

from rdzv_testing.memory import Snapshot

from rdzv_core.events import RunClosed
from rdzv_engine.machine.register import Closed, Exclusion, closing
from rdzv_engine.machine.report import Notice
from rdzv_engine.machine.verdicts import is_replaced_by_hard_notice
from tests.simulator.plan import (
    BadHost,
    Bug,
    ClockStep,
    Crash,
    CrashHost,
    Deaf,
    FailChecks,
    FailConnection,
    FailHost,
    FailWorkers,
    Fault,
    ForgetPages,
    ForgetRound,
    FullStore,
    GiveNotice,
    HangHost,
    HangWorkers,
    Leave,
    LoseLease,
    LosePages,
    LoseRegister,
    Partition,
    Pause,
    PauseDecider,
    PowerOff,
    Preempt,
    Rival,
    Rollback,
    SilentLink,
    SlowShutdown,
    SlowStore,
    Stall,
    Weather,
    Wipe,
)

if TYPE_CHECKING:
    from tests.simulator.node import Node
    from tests.simulator.world import World

__all__ = ["pause", "schedule"]


def schedule(world: World, fault: Fault) -> None:
    """Put a fault on the agenda."""
    world.agenda.at(fault.at, _strike, world, fault)
    if isinstance(fault, Rollback):
        world.agenda.at(fault.at - fault.lost, _remember, world, fault)


def _strike(world: World, fault: Fault) -> None:
    if world.transcript is not None:
        world.transcript.fault(fault)
    world.laws.disturb(fault.end, is_slowness=isinstance(fault, SlowStore))
    match fault:
        case Crash(node=place):
            _crash(world, world.at_place(place), orphans=fault.orphans, back_after=fault.back_after, place=place)
        case ForgetRound():
            world.forget_round = fault.after
        case ForgetPages():
            world.forget_pages = True
        case CrashHost():
            world.bootstrap.crash_next.append(
                lambda node: _crash(world, node, orphans=False, back_after=fault.back_after, place=node.place)
            )
        case HangHost():
            world.bootstrap.hang_next += 1
        case FailHost():
            world.bootstrap.fail_next += 1
        case Leave(node=place):
            _leave(world, world.at_place(place), fault)
        case Pause(node=place):
            pause(world, world.at_place(place), fault.seconds)
        case PauseDecider():
            world.network.pause_next_decider(fault.seconds)
        case Deaf(node=place):
            node = world.at_place(place)
            if node is not None:
                node.agent.deaf_until = max(node.agent.deaf_until, fault.at + fault.seconds)
        case SlowShutdown(node=place):
            node = world.at_place(place)
            if node is not None:
                node.agent.shutdown_delay = fault.seconds
        case FailConnection(node=place):
            world.bootstrap.lose_connections(world.at_place(place))
        case FailWorkers(node=place):
            node = world.at_place(place)
            if node is not None and node.agent.crew is not None:
                node.agent.crew.fail(node.agent)
        case PowerOff(node=place) | SilentLink(node=place) | HangWorkers(node=place) | GiveNotice(node=place):
            if (node := world.at_place(place)) is not None:
                world.verdicts.struck(node, fault)
                _strike_node(world, node, fault)
        case Preempt(node=place):
            if (node := world.at_place(place)) is not None:
                node.happen(node.agent.preempt, fault.seconds)
        case BadHost(node=place):
            world.job.bad_until[place] = max(world.job.bad_until.get(place, 0.0), fault.at + fault.seconds)
            world.job.bad_cards |= {place} if fault.card else set()
            _strike(world, FailWorkers(at=fault.at, node=place))
        case Bug():
            world.job.bug = fault
            for node in [node for node in world.nodes if node.assignment is not None and node.assignment.rank == 0]:
                _strike(world, FailWorkers(at=fault.at, node=node.place))
        case FailChecks(nodes=places):
            for place in places:
                world.job.unfit_until[place] = fault.at + fault.seconds + (fault.late if place == places[0] else 0.0)
            if (node := world.at_place(places[0])) is not None:
                world.verdicts.struck(node, fault)
            _strike(world, FailWorkers(at=fault.at, node=places[0]))
        case ClockStep(node=place, by=by):
            node = world.at_place(place)
            if node is not None:
                node.clock.skew += by
        case SlowStore():
            world.network.slow_down(fault)
            world.refresh_fine()
            world.agenda.after(fault.seconds, _sped_up, world, fault)
        case Partition():
            if (node := world.at_place(fault.nodes[0])) is not None:
                world.verdicts.struck(node, fault)
            world.network.cut(fault)
            world.refresh_fine()
            world.agenda.after(fault.seconds, _mended, world, fault)
        case Weather():
            world.network.turn(fault)
            world.refresh_fine()
            world.agenda.after(fault.seconds, _cleared, world, fault)
        case FullStore():
            _fill(world, 1)
            world.agenda.after(fault.seconds, _fill, world, -1)
        case Stall():
            world.network.stall(fault)
            world.refresh_fine()
            world.agenda.after(fault.seconds, _went_on, world)
        case _:
            _spoil(world, fault)
            world.store_changed()


def _fill(world: World, change: int) -> None:
    world.network.full += change
    world.refresh_fine()


def _sped_up(world: World, fault: SlowStore) -> None:
    world.network.speed_up(fault)
    world.refresh_fine()


def _strike_node(world: World, node: Node, fault: Fault) -> None:
    match fault:
        case PowerOff():
            world.bootstrap.silence(node, math.inf)
            node.kill(closes_connections=False)
            node.agent.died(orphans=False)
        case SilentLink():
            world.bootstrap.silence(node, fault.seconds)
        case HangWorkers() if node.agent.crew is not None:
            node.agent.crew.hang(node.agent)
        case GiveNotice():
            node.happen(node.post, Notice(seconds=fault.seconds, reason="it is preempted"))
            if fault.then != "stays" and fault.after < fault.seconds:
                world.agenda.after(fault.after, _go_early, world, node, fault)


def _go_early(world: World, node: Node, notice: GiveNotice) -> None:
    if not node.alive:
        return
    world.laws.disturb()
    if notice.then == "dies":
        _crash(world, node, orphans=False, back_after=None, place=node.place)
    elif notice.then == "loses power":
        _strike_node(world, node, PowerOff(at=world.agenda.now, node=node.place))
    elif node.agent.crew is not None:
        node.agent.crew.fail(node.agent)


def _spoil(world: World, fault: Fault) -> None:
    """Change what the store holds behind everybody's back."""
    run = world.store._runs.get(world.run_id)
    match fault:
        case Wipe():
            world.store.wipe(world.run_id)
            world.data_lost_at = world.agenda.now
        case Rollback():
            snapshot = world.snapshots.pop(fault, None)
            if snapshot is not None:
                world.store.restore(snapshot)
                world.data_lost_at = world.agenda.now
        case LoseRegister() if run is not None and run.register is not None:
            run.register.expires = world.agenda.now
            world.data_lost_at = world.agenda.now
            world.store.sweep()
        case LosePages() if run is not None:
            run.pages.clear()
            world.data_lost_at = world.agenda.now
        case LoseLease() if run is not None:
            run.lease = None
        case Rival(close=True) if world.register is not None:
            closed = Closed(by="a person", outcome="closed", reason="enough", at="noon")
            register = closing(world.register, "rival", closed)
            world.laws.closed[register.life] = register
            end = RunClosed(run_id="run", node_id="", backend="memory", by=closed.by, outcome="closed", reason="enough")
            world.remember(replace(end, life=register.life), world.key or "")
            world.poke(register)
        case Rival() if world.register is not None:
            register = replace(
                world.register, revision=world.register.revision + 1, write_id="rival", restart=fault.restart
            )
            if fault.drain is not None and fault.drain < len(world.plan.nodes):
                register = replace(
                    register, restart=True, drained={world.address(fault.drain): Exclusion(reason="it is faulty")}
                )
            seconds, before = world.plan.leave_notice, world.register
            if seconds and register.restart and before.bootstrap and not (before.must_restart or before.closed):
                notice = before.notice
                if fault.drain is None and is_replaced_by_hard_notice(notice, seconds):  # `rdzv restart --notice`
                    notice = Notice(seconds=seconds, reason="it is wanted")
                notice = notice or Notice(seconds=seconds, reason="it is drained", soft=True)
                register = replace(register, restart=False, notice=notice)
                world.laws.disturb(world.agenda.now + seconds)
            world.poke(register)


def _remember(world: World, fault: Rollback) -> None:
    snapshot: Snapshot = world.store.snapshot()
    world.snapshots[fault] = snapshot


def _crash(world: World, node: Node | None, *, orphans: bool, back_after: float | None, place: int) -> None:
    if node is not None:
        node.kill()
        node.agent.died(orphans=orphans)
    if back_after is not None:
        world.agenda.after(back_after, world.spawn, place)
        world.laws.disturb(world.agenda.now + back_after)


def _leave(world: World, node: Node | None, fault: Leave) -> None:
    if node is not None:
        node.happen(node.agent.leave, "was told to go")
    if fault.back_after is not None:
        world.agenda.after(fault.back_after, world.spawn, fault.node)


def pause(world: World, node: Node | None, seconds: float) -> None:
    """Stop a node, and let it go on later."""
    if node is None or node.paused or not node.alive:
        return
    node.paused = True
    world.refresh_fine()
    world.laws.disturb(world.agenda.now + seconds)
    world.agenda.after(seconds, _resumed, world, node)


def _resumed(world: World, node: Node) -> None:
    if node.alive:
        node.resume()
        world.refresh_fine()


def _mended(world: World, fault: Partition) -> None:
    world.network.mend(fault)
    world.refresh_fine()


def _cleared(world: World, fault: Weather) -> None:
    world.network.clear(fault)
    world.refresh_fine()


def _went_on(world: World) -> None:
    world.network.go_on()
    world.refresh_fine()
