"""I7 Progress, its second half: each wait of a node ends at its deadline, and no join gives up before that.

Nor does a leader that cannot stay informed keep the lease from a node that could.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from rdzv_core.errors import RendezvousTimeoutError
from tests.simulator.checks.base import Invariant, Stopwatch
from tests.simulator.checks.ground_truth import SLACK, TICK
from tests.simulator.journal import Broken

if TYPE_CHECKING:
    from tests.simulator.node import Node
    from tests.simulator.world import World

LONGEST_SCHEDULE = 900.0
"""Seconds after the last fault by which every node must have ended."""

MOST_STEPS = 2_000_000


class Deadlines(Invariant):
    name = "I7"

    def __init__(self, world: World) -> None:
        super().__init__(world)
        self._in_exit_barrier = Stopwatch()
        self._leading_blindly = Stopwatch()
        self._spare_for: dict[Node, float] = {}
        """Seconds for which each node has been a spare in its present join, to the tick."""

    def on_join(self, node: Node) -> None:
        self._spare_for[node] = 0.0

    def on_join_error(self, node: Node, error: BaseException) -> None:
        if isinstance(error, RendezvousTimeoutError):
            self.check_join_gets_its_time(node)
            self.check_member_does_not_time_out(node)

    def on_tick(self) -> None:
        for node in self.world.nodes:
            self.check_exit_barrier_opens(node)
            self.check_waits_end(node)
            self.check_slow_leader_gives_way(node)
            if self._is_spare(node):
                self._spare_for[node] += TICK

    # --- not too early -----------------------------------------------------------------------------------

    def _is_spare(self, node: Node) -> bool:
        if node.agent.state != "joining" or node.fine_since is None:
            return False
        register = self.world.register
        if register is None or not register.round_id:
            return False
        if register.must_restart or register.closed is not None:
            return False
        return node.node_id not in self.truth.ranks[register.round_id] and not node.has_other_key

    def check_join_gets_its_time(self, node: Node) -> None:
        waited = self.now - node.agent.since - self._spare_for[node]
        if waited < self.plan.join_timeout / 2:
            raise Broken(self.name, f"{node} timed out after {waited:.1f} s, not counting its time as a spare")

    def check_member_does_not_time_out(self, node: Node) -> None:
        register = self.world.register
        latest = self.truth.latest
        if register is None or latest is None:
            return
        if register.round_id != latest.register.round_id or not self.world.has_pages(register):
            return  # the store has lost the round
        if register.closed is not None or register.announced_lost_count:
            return  # the round cannot start
        if node.fine_since is None or latest.at >= self.truth.withdrawn_at.get(node.node_id, 0.0):
            return  # its last read could not show the round

        if node.node_id in self.truth.ranks[register.round_id] and register.round > node.stage.last_left_round:
            raise Broken(self.name, f"{node} timed out with a rank in round {register.round}")

    # --- not too late ------------------------------------------------------------------------------------

    def check_exit_barrier_opens(self, node: Node) -> None:
        if self._in_exit_barrier.seconds_with_store(node, holds=self._waits_after_end(node)) > self.truth.time_to_learn:
            raise Broken(self.name, f"{node} is kept in the exit barrier, though its run has ended")

    def _waits_after_end(self, node: Node) -> bool:
        if node.agent.state != "barrier" or node.agent.deaf_until >= self.now:
            return False
        register = self.world.register
        if register is None or node.assignment is None:
            return False
        return register.closed is not None or register.life != node.assignment.life

    def check_waits_end(self, node: Node) -> None:
        if node.paused:
            return
        for activity, deadline in self._deadlines(node).items():
            late = node.clock.monotonic() - max(deadline, node.resumed_at + SLACK)
            if late > SLACK + 2 * self.truth.delay:
                raise Broken(self.name, f"{node} still {activity}, {late:.1f} s after its deadline")

    def _deadlines(self, node: Node) -> dict[str, float]:
        """Return what the node waits for, and until when on its own clock."""
        session = node.session
        deadlines = {}
        if node.stage.join is not None:
            due = max(node.stage.join.times_out_at(node.clock.monotonic()), node.resumed_at)
            deadlines["waits for a round"] = due + self.plan.bootstrap_timeout + self.plan.close_timeout
        if session.leave_request is not None:
            deadlines["tries to leave"] = session.leave_by + SLACK
        if session.requests.deadline_by_request:
            deadlines["tries to close"] = min(session.requests.deadline_by_request.values()) + 4 * SLACK
        return deadlines

    def check_slow_leader_gives_way(self, node: Node) -> None:
        seconds = self._leading_blindly.seconds(node, holds=self._should_give_way(node))
        if seconds > (self.truth.stretch + 1) * self.plan.ttl + 4 * self.truth.delay + SLACK:
            raise Broken(self.name, f"{node} has led for {seconds:.0f} s without being informed, and another could be")

    def _should_give_way(self, node: Node) -> bool:
        world = self.world
        if node.node_id != world.lease_owner or node.paused:
            return False
        if node.session.contact.is_informed(node.clock.monotonic()):
            return False

        others = [other for other in world.nodes if other.has_common_rules and other.node_id in world.live_ids]
        if not world.network.reaches(node):
            return any(other.fine_since is not None for other in others)

        # A node forgets that it has lagged after six keep-alives.
        is_slow = world.network.delay(node) > 0 and node.served_since is not None
        return is_slow and any(other.has_been_fine_for(7 * self.plan.interval) for other in others)

    def check_schedule_ends(self) -> None:
        world = self.world
        if self.now > world.last_fault + LONGEST_SCHEDULE or world.agenda.done > MOST_STEPS:
            states = ", ".join(f"{node} {node.agent.state} since {node.agent.since:.1f}" for node in world.nodes)
            raise Broken(self.name, f"the run does not end: {states}")
