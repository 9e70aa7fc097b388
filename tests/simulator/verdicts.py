"""The law ``fair``: a verdict on a node is right, and comes in time.

No node that reaches the store is taken for silent, whatever else goes wrong. The other checks hold if the fault is the
only one of the plan. Among other faults a verdict may be late or wrong, and the invariants limit what that costs.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from rdzv_core.events import (
    Event,
    HostDrained,
    HostSilent,
    LeaderGaveWay,
    MembersLost,
    NodeFailed,
    NoticeReceived,
    RoundDisturbed,
    RoundPaused,
    RoundStalled,
    RunClosed,
)
from rdzv_launcher.rules.supervise import LEADER_SECONDS
from tests.simulator.journal import Broken
from tests.simulator.plan import (
    STALL_TIMEOUT,
    BadHost,
    Bug,
    FailChecks,
    Fault,
    GiveNotice,
    HangWorkers,
    Partition,
    Pause,
    PauseDecider,
    PowerOff,
    SlowStore,
    Weather,
)

if TYPE_CHECKING:
    from tests.simulator.job import Crew
    from tests.simulator.node import Node
    from tests.simulator.world import World

MAX_FAILURES, MAX_FUTILE = 3, 5

MISSED_WITHIN = 6.0
"""Seconds within which a host without power is withdrawn."""

SHORTEST_PAUSES = (0.0, 2.0, 4.0, 8.0, 16.0, 32.0, 60.0)
"""Seconds after each failure in a row."""

LATER_END = 10.0
"""Seconds by which pauses may delay the end of a job that has three restarts."""


class Verdicts:
    """Compares what nodes say of each other with what the faults did."""

    def __init__(self, world: World) -> None:
        self.world = world
        plan = world.plan
        is_plain = len(plan.faults) == 1 and not any(place.flaps or place.min_nodes for place in plan.nodes)
        self._only = plan.faults[0] if is_plain and not (plan.uneven or plan.reruns or plan.next_job) else None
        self._failures = 0
        self._warned: Crew | None = None
        """The workers that were at work when a notice was given."""
        self._must_stay: Crew | None = None
        """The workers that were at work when a member lost its store."""
        self._failed_at = self._paused_for = 0.0
        self._paused_rounds: set[int] = set()
        self._rounds_with_notice: set[int] = set()
        self._shares_fault = False
        """Most members fail their checks."""

    def struck(self, node: Node, fault: Fault) -> None:
        """A fault is about to strike this node."""
        crew, register = node.agent.crew, self.world.register
        if fault is not self._only or crew is None or not crew.is_at_work or register is None or register.must_restart:
            return
        if isinstance(fault, PowerOff) and self.world.plan.peer_connections and crew.world > 1:
            self.world.agenda.after(
                MISSED_WITHIN, self._is_withdrawn, node, [n for n in self.world.nodes if n is not node]
            )
        elif isinstance(fault, Partition) and self._has_help(crew, fault):
            self._must_stay = crew
        elif isinstance(fault, HangWorkers):
            self.world.agenda.after(STALL_TIMEOUT + 1.0, self._has_ended, crew, "hang")
        elif isinstance(fault, FailChecks) and self.world.plan.max_restarts:
            unfit = [n for n in self.world.nodes if n.agent.crew is crew and n.place in fault.nodes]
            self._shares_fault = len(unfit) > max(1, crew.world / 2)
            if len(unfit) == 1:
                self.world.agenda.after(MISSED_WITHIN, self._has_left, node)
        elif isinstance(fault, GiveNotice):
            self._warned = crew
            late = 0.0 if fault.then == "stays" else LEADER_SECONDS  # it may have been the leader
            self.world.agenda.after(fault.seconds + late + 1.0, self._has_ended, crew, "have had their notice")

    def leaves_unfit(self, node: Node) -> None:
        """A member leaves because its check fails."""
        if self._shares_fault:
            raise Broken("fair", f"{node} leaves for a fault that most hosts have")

    def _has_left(self, node: Node) -> None:
        if node.agent.state == "unfit":
            raise Broken("fair", f"only {node} fails its check, and the others wait for it")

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
            case NoticeReceived(round=number), _:
                self._rounds_with_notice.add(number)
            case RoundStalled(round=number, host=""), _ if number in self._rounds_with_notice:
                pass  # nobody is blamed after a notice (rule 18)
            case (RoundStalled(host=host) | NodeFailed(host=host), HangWorkers(node=place) | BadHost(node=place)):
                self._blamed(host, place)
            case NodeFailed(), Bug():
                self._failed_again()
            case RoundPaused(round=number, seconds=seconds), _:
                self._paused(number, seconds)
            case RunClosed(outcome="failed"), BadHost(card=True) if self._can_drain:
                raise Broken("fair", "one card has ended a job that has a spare")
            case LeaderGaveWay(), _ if self._are_all_equally_slow:
                raise Broken("fair", f"{event.node_id} gives way, and the store is as slow for all others")
            case HostDrained(host=host), Fault():
                is_last_resort = isinstance(only, BadHost) and only.card and self._failures > world.plan.max_restarts
                if self._failures < MAX_FAILURES and not is_last_resort:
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

    @property
    def _can_drain(self) -> bool:
        plan = self.world.plan
        return plan.drain_bad_nodes and plan.max_restarts > 0 and plan.min_nodes < len(plan.nodes)

    def _paused(self, number: int, seconds: float) -> None:
        self.world.laws.disturb(self.world.agenda.now + seconds)
        self._paused_for += seconds if number not in self._paused_rounds else 0.0
        self._paused_rounds.add(number)
        is_one_series = isinstance(self._only, Bug) and not self.world.plan.drain_bad_nodes
        if is_one_series and self.world.plan.max_restarts <= 3 and self._paused_for > LATER_END:
            raise Broken("fair", f"a job with few restarts has paused for {self._paused_for:g} s")
        if self._only is not None and number == 1:
            raise Broken("fair", "the first restart is not immediate")

    def _failed_again(self) -> None:
        """The leader tells of a failure when the next round forms, so after its pause."""
        plan, now = self.world.plan, self.world.agenda.now
        pause = SHORTEST_PAUSES[min(self._failures, len(SHORTEST_PAUSES) - 1)]
        is_steady = all(place.start < 2.0 for place in plan.nodes) and not plan.drain_bad_nodes
        if is_steady and plan.max_restarts > 10 and now - self._failed_at < pause:
            raise Broken("fair", f"failure {self._failures + 1} in a row is followed by no pause of {pause:g} s")
        self._failures, self._failed_at = self._failures + 1, now

    @property
    def _are_all_equally_slow(self) -> bool:
        next_job = self.world.plan.next_job
        if next_job is not None and next_job.frozen_for:
            return False  # that pauses nodes too
        kinds = SlowStore | Partition | Weather | Pause | PauseDecider
        uneven = [fault for fault in self.world.plan.faults if isinstance(fault, kinds)]
        return len(uneven) == 1 and isinstance(uneven[0], SlowStore) and uneven[0].node is None

    def _blamed(self, host: str, place: int) -> None:
        plan = self.world.plan
        if host != self.world.address(place):
            raise Broken("fair", f"{host or 'nobody'} is blamed; the cause is {self.world.address(place)}")
        self._failures += 1
        most = MAX_FAILURES if plan.min_nodes < sum(place.start < 2.0 for place in plan.nodes) else MAX_FUTILE
        if plan.drain_bad_nodes and plan.again_after is None and self._failures > most:
            raise Broken("fair", f"{host} has ended {self._failures} rounds, and the job goes on with it")
