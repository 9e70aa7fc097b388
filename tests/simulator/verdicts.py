"""The law ``fair``: a verdict on a node is right, and comes in time.

No node that reaches the store is taken for silent, whatever else goes wrong. The other checks hold if the fault is the
only one of the plan. Among other faults a verdict may be late or wrong, and the invariants limit what that costs.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from rdzv_core.events import Event, HostDrained, HostSilent, MembersLost, NodeFailed, RoundDisturbed, RoundStalled
from rdzv_core.torchrun.rules.supervise import LEADER_SECONDS
from tests.simulator.journal import Broken
from tests.simulator.plan import STALL_TIMEOUT, BadHost, Fault, GiveNotice, HangWorkers, Partition, PowerOff

if TYPE_CHECKING:
    from tests.simulator.job import Crew
    from tests.simulator.node import Node
    from tests.simulator.world import World

MAX_FAILURES, MAX_FUTILE = 3, 5

MISSED_WITHIN = 6.0
"""Seconds within which a host without power is withdrawn."""


class Verdicts:
    """Compares what nodes say of each other with what the faults did."""

    def __init__(self, world: World) -> None:
        self.world = world
        plan = world.plan
        is_plain = len(plan.faults) == 1 and not any(place.flaps or place.min_nodes for place in plan.nodes)
        self._only = plan.faults[0] if is_plain and not plan.uneven and not plan.reruns else None
        self._failures = 0
        self._warned: Crew | None = None
        """The workers that were at work when a notice was given."""
        self._must_stay: Crew | None = None
        """The workers that were at work when a member lost its store."""

    def struck(self, node: Node, fault: Fault) -> None:
        """A fault is about to strike this node."""
        crew, register = node.agent.crew, self.world.register
        if fault is not self._only or crew is None or not crew.is_at_work or register is None or register.disturbed:
            return
        if isinstance(fault, PowerOff) and self.world.plan.peer_connections and crew.world > 1:
            self.world.agenda.after(
                MISSED_WITHIN, self._is_withdrawn, node, [n for n in self.world.nodes if n is not node]
            )
        elif isinstance(fault, Partition) and self._has_help(crew, fault):
            self._must_stay = crew
        elif isinstance(fault, HangWorkers):
            self.world.agenda.after(STALL_TIMEOUT + 1.0, self._has_ended, crew, "hang")
        elif isinstance(fault, GiveNotice):
            self._warned = crew
            late = 0.0 if fault.then == "stays" else LEADER_SECONDS  # it may have been the leader
            self.world.agenda.after(fault.seconds + late + 1.0, self._has_ended, crew, "have had their notice")

    def _has_help(self, crew: Crew, cut: Partition) -> bool:
        """One member loses only its store, for less than ``store_outage_timeout``."""
        plan = self.world.plan
        return (
            plan.peer_connections and crew.world > 1 and len(cut.nodes) == 1 and cut.seconds < plan.store_outage_timeout
        )

    def _is_withdrawn(self, node: Node, others: list[Node]) -> None:
        if node.node_id in self.world.live_ids and all(n.alive for n in others) and not self.world.is_closed:
            raise Broken("fair", f"{node} has had no power for {MISSED_WITHIN:g} s, and still counts")

    def _has_ended(self, crew: Crew, what: str) -> None:
        if (
            any(n.agent.crew is crew and n.agent.state == "running" for n in self.world.nodes)
            and not self.world.is_closed
        ):
            raise Broken("fair", f"the workers {what}, and their round goes on")

    def hear(self, event: Event) -> None:
        """A node reports an event."""
        world, only = self.world, self._only
        match event, only:
            case HostSilent(dead=dead), _:
                node = world.by_id[dead]
                if node.alive and not node.unwell and node.unwell_at < world.agenda.now - MISSED_WITHIN:
                    raise Broken("fair", f"{event.node_id} takes {node} for silent; it reaches the store")
            case (RoundStalled(host=host) | NodeFailed(host=host), HangWorkers(node=place) | BadHost(node=place)):
                self._blamed(host, place)
            case HostDrained(host=host), Fault():
                if self._failures < MAX_FAILURES:
                    raise Broken("fair", f"{host} is drained after {self._failures} failures")
            case MembersLost(), Partition() if world.by_id[event.node_id].agent.crew is self._must_stay is not None:
                if all(
                    node.alive and node.agent.is_in_round
                    for node in world.by_id.values()
                    if node.agent.crew is self._must_stay
                ):
                    raise Broken("fair", f"{event.node_id} takes a member for lost that has only lost its store")
            case RoundDisturbed(reason=reason), GiveNotice() as notice:
                agent = world.by_id[event.node_id].agent
                leader_knew = "leaves" in reason or world.agenda.now > notice.at + 0.1
                is_early = leader_knew and world.agenda.now < notice.end
                if is_early and agent.crew is self._warned and agent.may_still_save:
                    raise Broken("fair", f"{event.node_id} must stop before it has saved, and there is time left")

    def _blamed(self, host: str, place: int) -> None:
        plan = self.world.plan
        if host != self.world.address(place):
            raise Broken("fair", f"{host or 'nobody'} is blamed; the cause is {self.world.address(place)}")
        self._failures += 1
        most = MAX_FAILURES if plan.min_nodes < sum(place.start < 2.0 for place in plan.nodes) else MAX_FUTILE
        if plan.drain_bad_nodes and plan.again_after is None and self._failures > most:
            raise Broken("fair", f"{host} has ended {self._failures} rounds, and the job goes on with it")
