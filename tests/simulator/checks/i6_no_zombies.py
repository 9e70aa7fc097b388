"""I6 No zombies: a node that was declared dead or superseded learns it within one interval after it is connected again.

Without its store, it learns that from a node that it is connected to. A node that has died or is frozen does not
count as only cut off for long. A slow store adds the time of some calls.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from rdzv_engine.machine.follow import Assignment
from rdzv_engine.machine.state.register import Register
from tests.simulator.checks.base import Invariant, Stopwatch
from tests.simulator.checks.ground_truth import SLACK
from tests.simulator.journal import Broken
from tests.simulator.plan import CALL_SECONDS

if TYPE_CHECKING:
    from tests.simulator.node import Node
    from tests.simulator.world import World


class NoZombies(Invariant):
    name = "I6"

    def __init__(self, world: World) -> None:
        super().__init__(world)
        self._behind_store = Stopwatch()
        """For how long each member has run on although the store shows that its round is over."""
        self._behind_peer = Stopwatch()
        """The same for a member that cannot reach the store, but has a peer that knows."""
        self._without_record = Stopwatch()
        """For how long each node has needed a record, and the store has had none."""
        self._reporting_wrongly = Stopwatch()
        """For how long each node has reported a dead or frozen member as only cut off."""
        self._zombies: set[Node] = set()
        """The nodes that have at some time run on after their round, or after their record had gone."""

    def on_tick(self) -> None:
        for node in self.world.nodes:
            self.check_member_learns_from_store(node)
            self.check_member_learns_from_peers(node)
            self.check_node_announces_again(node)
            self.check_only_live_members_are_reported_as_cut_off(node)
            if node in self._zombies and node.served_since is not None:
                self.has_judged = True

    def check_member_learns_from_store(self, node: Node) -> None:
        is_unaware = self._store_shows_end_of_round(node)
        if is_unaware:
            self._zombies.add(node)
        if self._behind_store.seconds_with_store(node, holds=is_unaware) > self.truth.time_to_learn:
            raise Broken(self.name, f"{node} runs its workers, and has not learned that their round is over")

    def _store_shows_end_of_round(self, node: Node) -> bool:
        assignment = _undisturbed_round(node)
        register = self.world.register
        if assignment is None or register is None:
            return False
        if register.closed is not None:
            return register.closed.stops_workers
        return register.round_id != assignment.round_id

    def check_member_learns_from_peers(self, node: Node) -> None:
        untold_for = self._behind_peer.seconds(node, holds=self._only_peer_knows_end_of_round(node))
        if not untold_for:
            return

        self.has_judged = True
        first_heartbeat = node.session.contact.record_safe_seconds + node.session.cut_off_members.heartbeat_interval
        if untold_for > first_heartbeat + CALL_SECONDS + SLACK + self.truth.delay:
            raise Broken(self.name, f"{node} runs its workers, and its peer knows that their round is over")

    def _only_peer_knows_end_of_round(self, node: Node) -> bool:
        if self.world.network.reaches(node) or node.paused:
            return False
        if node.session.error_for_user or node.stage.current_report.failure_text:
            return False  # its workers end anyway
        assignment = _undisturbed_round(node)
        if assignment is None:
            return False

        peers = [peer for peer in self.world.peers.peers_of(node) if not peer.paused]
        return any(_ends_round(peer.session.replica.own_job_register, assignment) for peer in peers)

    def check_node_announces_again(self, node: Node) -> None:
        needs_record = node.agent.state in ("joining", "running", "barrier")
        is_missing = needs_record and node.node_id not in self.world.live_ids
        if is_missing and node.has_other_key:
            is_missing = False  # it withdraws while it waits for the other job
        if is_missing and node in self.truth.renewed_at:
            self._zombies.add(node)

        if self._without_record.seconds_with_store(node, holds=is_missing) > self.truth.time_to_learn:
            raise Broken(self.name, f"{node} is {node.agent.state}, and the store has no record of it")

    def check_only_live_members_are_reported_as_cut_off(self, node: Node) -> None:
        is_wrong = any(member.paused or not member.alive for member in self._reported_as_cut_off_by(node))

        # One interval for the last heartbeat, and another if rank 0 has passed it on.
        if (
            self._reporting_wrongly.seconds_with_store(node, holds=is_wrong)
            > self.plan.interval + self.truth.time_to_learn
        ):
            raise Broken(self.name, f"{node} reports a dead or frozen member as only cut off")

    def _reported_as_cut_off_by(self, node: Node) -> list[Node]:
        cut_off_ranks = node.stage.current_report.cut_off_ranks
        if not cut_off_ranks or node.assignment is None:
            return []
        ranks = self.truth.ranks[node.assignment.round_id]
        return [self.world.by_id[node_id] for node_id, rank in ranks.items() if rank in cut_off_ranks]


def _undisturbed_round(node: Node) -> Assignment | None:
    """Return the assignment of a node whose workers run, and that sees no reason to stop them."""
    if node.agent.state != "running" or node.session.follower.num_nodes_waiting:
        return None
    return node.assignment


def _ends_round(register: Register | None, assignment: Assignment) -> bool:
    """Whether the register says that the workers of this assignment must stop."""
    if register is None or register.life != assignment.life:
        return False
    if register.round_id != assignment.round_id:
        return register.round > assignment.round
    if register.closed is not None:
        return register.closed.stops_workers
    return register.must_restart
