"""Fair, for losses: no node that reaches the store is taken for silent (rules 8 and 11).

No leader gives way if all nodes are equally slow. Until a second fault strikes, a host without power is withdrawn in
time, and a member that has only lost its store restarts no round.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from rdzv_core.events import Event, HostSilent, LeaderGaveWay, MembersLost, NodesWaiting
from tests.simulator.checks.base import Invariant
from tests.simulator.checks.ground_truth import LONG_WINDOW
from tests.simulator.journal import Broken
from tests.simulator.plan import BadNetwork, Fault, Partition, Pause, PowerOff, SlowStore
from tests.simulator.workers import Crew

if TYPE_CHECKING:
    from tests.simulator.node import Node
    from tests.simulator.world import World

MISSED_WITHIN = 6.0
"""Seconds within which a host without power is withdrawn."""


class FairLosses(Invariant):
    name = "fair"

    def __init__(self, world: World) -> None:
        super().__init__(world)
        self._must_go_on: Crew | None = None
        """The workers that were at work when a member lost its store."""

    def on_only_fault(self, node: Node, crew: Crew, fault: Fault) -> None:
        if not self.plan.peer_connections or crew.world == 1:
            return  # only a peer can tell these two faults apart

        match fault:
            case PowerOff():
                others = [other for other in self.world.nodes if other is not node]
                self.world.agenda.after(MISSED_WITHIN, self.check_dead_host_is_withdrawn, node, others)
            case Partition(nodes=[_]) if fault.seconds < self.plan.store_outage_timeout:
                self._must_go_on = crew

    def on_event(self, node: Node, event: Event) -> None:
        match event:
            case HostSilent():
                self.check_live_host_is_not_silent(node, self.world.by_id[event.dead])
            case NodesWaiting() if self._must_go_on is not None and self._all_members_have_records():
                self._must_go_on = None  # rule 8 keeps new nodes out only while the record of a member is missing
            case MembersLost():
                self.check_cut_off_member_stays(node)
            case LeaderGaveWay():
                self.check_equally_slow_leader_stays(node)

    def check_dead_host_is_withdrawn(self, node: Node, others: list[Node]) -> None:
        if self.truth.only_fault is None:
            return
        if self.world.is_closed or not all(other.alive for other in others):
            return

        self.has_judged = True
        if node.node_id in self.world.live_ids:
            raise Broken(self.name, f"{node} has had no power for {MISSED_WITHIN:g} s, and still counts")

    def check_live_host_is_not_silent(self, reporter: Node, silent: Node) -> None:
        self.has_judged = True
        if silent.alive and not silent.was_unwell_within(MISSED_WITHIN):
            raise Broken(self.name, f"{reporter} takes {silent} for silent; it reaches the store")

    def check_cut_off_member_stays(self, reporter: Node) -> None:
        if self._must_go_on is None or self.truth.only_fault is None:
            return
        members = self._members()
        if reporter in members and all(member.agent.is_in_round for member in members):
            raise Broken(self.name, f"{reporter} takes a member for lost that has only lost its store")

    def check_equally_slow_leader_stays(self, leader: Node) -> None:
        recent = [fault for fault in self.world.struck if self.now <= fault.end + LONG_WINDOW]
        delays = [fault for fault in recent if isinstance(fault, SlowStore | Partition | BadNetwork | Pause)]
        match delays:
            case [SlowStore(node=None)]:
                raise Broken(self.name, f"{leader} gives way, and the store is as slow for all others")

    def _all_members_have_records(self) -> bool:
        return all(member.node_id in self.world.live_ids for member in self._members())

    def _members(self) -> list[Node]:
        return [node for node in self.world.by_id.values() if node.agent.crew is self._must_go_on]
