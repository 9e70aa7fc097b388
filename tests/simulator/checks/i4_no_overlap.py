"""I4 No overlap: no round forms while a node that the store shows as live is still in the last one.

Exceptions: a member that has not left within ``leave_timeout`` (rule 16), and one that could not answer during the
hold after a loss of data (rule 13).
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from rdzv_engine.machine.follow import Assignment
from rdzv_engine.machine.state.register import Register
from rdzv_engine.node.base.orders import Joined
from tests.simulator.checks.base import Invariant
from tests.simulator.checks.bounds import STALE
from tests.simulator.checks.ground_truth import SLACK, WINDOW, Write
from tests.simulator.journal import Broken
from tests.simulator.plan import CALL_SECONDS

if TYPE_CHECKING:
    from tests.simulator.node import Node
    from tests.simulator.world import World


class NoOverlap(Invariant):
    name = "I4"

    def __init__(self, world: World) -> None:
        super().__init__(world)
        self._have_left: dict[str, frozenset[str]] = {}
        """By round id: the nodes that the next decision took for live. None of them may still enter that round."""

    def on_new_round(self, write: Write) -> None:
        previous = self.truth.latest
        if previous is None:
            return
        if previous.told_at is not None and self.now - previous.told_at >= self.plan.leave_timeout - SLACK:
            return

        for member in self.truth.members(previous.register.round_id):
            if member is write.node or not member.alive:
                continue
            self.has_judged = True
            if not _is_still_in(member, previous.register, write.before):
                continue

            overlap = f"{write.node} formed round {write.after.round} while {member} is in the last one"
            if not self._may_have_missed_hold(member):
                self.check_leader_has_not_seen_member(member, write, overlap)
                self.check_store_has_not_shown_member(member, write, overlap)
            self.check_lost_record_is_awaited(member, overlap)

        self._have_left[previous.register.round_id] = write.request.believed_live - {write.node.node_id}

    def on_return(self, node: Node, joined: Joined) -> None:
        self.check_no_return_from_replaced_round(node, joined.assignment)

    def check_leader_has_not_seen_member(self, member: Node, write: Write, overlap: str) -> None:
        if member.node_id in write.request.believed_live:
            raise Broken(self.name, f"{overlap}, and the decision's roster shows it live")

    def check_store_has_not_shown_member(self, member: Node, write: Write, overlap: str) -> None:
        if self.now - write.request.at > CALL_SECONDS:
            return  # the network has delayed this write

        live_for = self.now - self.truth.live_since.get(member.node_id, self.now)
        if live_for > STALE + CALL_SECONDS + 1.0:
            raise Broken(self.name, f"{overlap}, and the store has shown it live for {live_for:.1f} s")

    def check_lost_record_is_awaited(self, member: Node, overlap: str) -> None:
        if self.truth.was_withdrawn_within(member, WINDOW):
            return  # another node has taken it for dead

        was_well_at_loss = member.unwell_at < self.truth.data_loss_seen_at - self.plan.ttl
        if was_well_at_loss and self.truth.is_up_to_date(member):
            raise Broken(self.name, f"{overlap}; the store has lost data, and nothing kept the member away")

    def check_no_return_from_replaced_round(self, node: Node, assignment: Assignment) -> None:
        register = self.world.register
        if register is not None and register.round_id == assignment.round_id:
            return  # the store has lost the next round
        if node.node_id in self._have_left.get(assignment.round_id, ()):
            raise Broken(self.name, f"{node} returned from round {assignment.round} after the next had formed")

    def _may_have_missed_hold(self, member: Node) -> bool:
        return self.truth.lost_data_within(WINDOW) and not member.has_been_fine_for(self.plan.ttl)


def _is_still_in(member: Node, last: Register, stored: Register | None) -> bool:
    """Whether the member takes itself to be in the last round, or may still learn that from its page."""
    stage = member.stage
    if stage.is_done or stage.last_left_round >= last.round:
        return False
    if stage.assignment is not None:
        return stage.assignment.round_id == last.round_id

    if stored is None or stored.round_id != last.round_id:
        return False  # the store has lost that round
    return stored.closed is None and not stored.asks_for_claims
