"""I5 Final: after a life is closed, no round of it forms, and no node of it is in the next life.

A job whose members have all finished is closed, and does not run again. ``shutdown()`` closes only the node's own
round. Only what the store had lost replaces an end, and never a close by hand.

Exceptions: an end binds nobody who cannot know it, because the store has lost it, or it has expired (rule 10).
A finished job may stay open if a member has left without reaching the store within ``close_timeout`` (``could_close``).
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from rdzv_core.events import Event, RunClosed
from rdzv_engine.machine.follow import Assignment
from rdzv_engine.machine.state.register import Register
from rdzv_engine.node.base.orders import Joined
from tests.simulator.checks.base import Invariant
from tests.simulator.checks.ground_truth import WINDOW, Write
from tests.simulator.journal import Broken

if TYPE_CHECKING:
    from tests.simulator.node import Node
    from tests.simulator.world import World


class Final(Invariant):
    name = "I5"

    def __init__(self, world: World) -> None:
        super().__init__(world)
        self._have_seen_end: set[Node] = set()

    def on_write(self, write: Write) -> None:
        self.check_no_life_follows_close_by_hand(write)
        if write.replaces_end:
            self.check_end_is_replaced_only_by_lost_write(write)
        elif write.closes:
            self.check_shutdown_closes_own_round(write)
        elif write.after.closed is None and write.after.life in self.truth.closed:
            self.check_life_stays_closed(write)

    def on_new_round(self, write: Write) -> None:
        self.check_no_round_forms_in_closed_run(write)
        if write.after.life in self.truth.closed:
            self.check_no_node_knows_of_end(write)
        else:
            self.check_finished_job_does_not_run_again(write)

        for member in self.truth.members(write.after.round_id):
            self.check_member_is_of_this_life(member, write.after)

    def on_return(self, node: Node, joined: Joined) -> None:
        self.check_no_return_after_end(node, joined.assignment)

    def on_event(self, node: Node, event: Event) -> None:
        if isinstance(event, RunClosed):
            self._have_seen_end.add(node)

    def on_end(self) -> None:
        self.has_judged = any(end.round and not self._may_be_lost(life) for life, end in self.truth.closed.items())
        self.check_finished_job_is_closed()

    # --- the end stays -----------------------------------------------------------------------------------

    def check_no_life_follows_close_by_hand(self, write: Write) -> None:
        if write.before is None or write.before.life == write.after.life:
            return
        if write.before.is_closed_by_hand:
            raise Broken(self.name, f"{write.node} began a run anew that somebody had closed")

    def check_end_is_replaced_only_by_lost_write(self, write: Write) -> None:
        assert write.before is not None
        if write.before.is_closed_by_hand or not self._restores_lost_write(write.before, write.after):
            raise Broken(self.name, f"{write.node} wrote revision {write.after.revision} over a closed register")

    def _restores_lost_write(self, before: Register, after: Register) -> bool:
        if after.round > before.round and after.round_id in self.truth.rounds:
            return True
        if after.closed is None or after.closed not in self.truth.ends:
            return False

        # A success never turns into a failure.
        assert before.closed is not None
        return before.closed.outcome in ("failed", after.closed.outcome)

    def check_life_stays_closed(self, write: Write) -> None:
        end = self.truth.closed[write.after.life]
        may_be_lost = self._may_be_lost(end.life)
        if may_be_lost and self.truth.lost_data_within(WINDOW):
            return  # the store may show the open register again, and then no node reads the history

        keep = self.plan.store_outage_timeout + 2 * self.plan.ttl
        may_have_expired = end.is_closed_by_hand or self.now > self.truth.last_close_at + keep
        may_be_gone = may_be_lost or may_have_expired
        if not may_be_gone or self.world.has_end_in_history(end.life):
            raise Broken(self.name, f"{write.node} opened a life again that was {end.closed}")

    def _may_be_lost(self, life: str) -> bool:
        """Whether the store has lost data since the end of this life."""
        return self.truth.data_loss_seen_at >= self.truth.closed_at[life]

    def check_shutdown_closes_own_round(self, write: Write) -> None:
        own = write.request.shutdown_in
        if own is None or write.after.is_closed_by_hand:
            return  # this write is not that of its shutdown()

        register = write.after if write.before is None else write.before
        if register.round_id != own:
            raise Broken(self.name, f"{write.node} of round {own or 'none'} closed round {register.round_id}")

    # --- nothing follows it ------------------------------------------------------------------------------

    def check_no_round_forms_in_closed_run(self, write: Write) -> None:
        if _is_end_of(write.before, write.after.life):
            raise Broken(self.name, f"{write.node} formed round {write.after.round} in a closed run")

    def check_no_node_knows_of_end(self, write: Write) -> None:
        for node in self.world.nodes:
            if _is_end_of(node.session.replica.own_job_register, write.after.life) and self.truth.is_up_to_date(node):
                raise Broken(self.name, f"round {write.after.round} formed, though {node} knew that the run was closed")

    def check_no_return_after_end(self, node: Node, assignment: Assignment) -> None:
        if _is_end_of(node.session.replica.last_seen, assignment.life):
            raise Broken(self.name, f"{node} returned from round {assignment.round} and knew that the run was closed")

    def check_member_is_of_this_life(self, member: Node, register: Register) -> None:
        life = self.truth.life_of.get(member, register.life)
        if life == register.life or life not in self.truth.closed:
            return
        if not self.truth.is_up_to_date(member) or self.truth.lost_data_within(WINDOW):
            return  # the leader may have seen an old record of it

        store_shows_end = register.previous_life == life or self.world.has_end_in_history(life)
        if store_shows_end or member in self._have_seen_end:
            raise Broken(self.name, f"{member} is in round {register.round} of a life after its own, which has ended")

    # --- a finished job ends -----------------------------------------------------------------------------

    def check_finished_job_does_not_run_again(self, write: Write) -> None:
        before = write.before
        if before is None or before.closed is not None:
            return
        if self.truth.latest is None or self.truth.latest.register.round_id != before.round_id:
            return

        members = self.truth.members(before.round_id)
        have_all_finished = all(member.agent.finished == before.round_id for member in members)
        if have_all_finished and all(self._could_report_finish(member) for member in members):
            raise Broken(self.name, f"{write.node} formed round {write.after.round} after all members had finished")

    def check_finished_job_is_closed(self) -> None:
        last = self.truth.latest
        if last is None or last.register.life in self.truth.closed:
            return
        if all(self._could_report_finish(member) for member in self.truth.members(last.register.round_id)):
            raise Broken(self.name, f"all members of round {last.register.round} finished, and nobody closed the run")

    def _could_report_finish(self, member: Node) -> bool:
        if self.truth.data_loss_seen_at > member.agent.finished_at - WINDOW:
            return False  # the store may have lost its report, or its round
        if member.alive:
            return self.truth.is_healthy(member)
        return member.agent.outcome == "success" and member.agent.could_close


def _is_end_of(register: Register | None, life: str) -> bool:
    if register is None:
        return False
    return register.life == life and register.closed is not None
