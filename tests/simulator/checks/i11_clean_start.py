"""I11 Clean start: when no node of a run lives, the next job is not refused. With another command it begins in round 1.

The nodes of the next job must agree on their rules. Exceptions: a record of a dead node looks alive if a loss of data
brings it back, if the network delivers its keep-alive late, or if it still gets a rank in the first round of its job.
And a new node may itself be frozen or cut off until its join times out.

A new run key has two more exceptions. The join may time out before ``closed_ttl`` frees the id. And the records of the
dead job may keep the new job out, if that job had no round, or had stretched its TTL.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from rdzv_core.errors import RendezvousStateError
from rdzv_engine.machine.state.register import Register
from tests.simulator.checks.base import Invariant
from tests.simulator.checks.ground_truth import LONG_WINDOW, WINDOW, Write
from tests.simulator.journal import Broken

if TYPE_CHECKING:
    from tests.simulator.node import Node


class CleanStart(Invariant):
    name = "I11"

    def on_new_round(self, write: Write) -> None:
        second_job = self.world.second_job
        members = self.truth.members(write.after.round_id)
        if self.plan.next_job is None or second_job.nodes.isdisjoint(members):
            return
        if not self._must_begin_cleanly():
            return

        self.has_judged = True
        found = second_job.found
        if found is None or found.closed is not None:
            return
        if not found.round:
            return  # the first job had never begun
        if self.plan.next_job.has_same_command:
            self.check_same_command_goes_on(found)
        else:
            self.check_other_command_begins_anew(write.after, members)

    def on_join_error(self, node: Node, error: BaseException) -> None:
        if node in self.world.second_job.nodes and self._must_begin_cleanly():
            self.check_node_is_not_refused(node, error)

    def check_same_command_goes_on(self, found: Register) -> None:
        end = self.truth.closed.get(found.life)
        was_abandoned = end is not None and end.is_abandoned
        if was_abandoned and self._agree_on_rules():
            raise Broken(self.name, "a job with the same command has not gone on")

    def check_other_command_begins_anew(self, register: Register, members: list[Node]) -> None:
        if register.round != 1 or not self.world.second_job.nodes.issuperset(members):
            names = ", ".join(map(str, members))
            raise Broken(self.name, f"a job with another command begins in round {register.round}, with {names}")

    def check_node_is_not_refused(self, node: Node, error: BaseException) -> None:
        if self._had_late_sign_of_life() or not self._agree_on_rules():
            return
        if self._has_dead_job_just_begun() or self._has_timed_out_in_trouble(node):
            return
        if self._is_known_refusal_of_new_key(node, error):
            return
        if isinstance(error, RendezvousStateError):
            raise Broken(self.name, f"{node} is kept out, and no node of the first job lives: {error}")

    def _must_begin_cleanly(self) -> bool:
        second_job = self.world.second_job
        if second_job.has_had_round or self.truth.lost_data_within(LONG_WINDOW):
            return False
        return all(node.paused for node in second_job.frozen)

    def _agree_on_rules(self) -> bool:
        return all(place.min_nodes is None for place in self.plan.nodes)

    def _had_late_sign_of_life(self) -> bool:
        """Whether a record of the first job was just renewed: by a late request, or by a node between two pauses."""
        second_job = self.world.second_job
        since = max(second_job.began_at, self.now - WINDOW)
        old_nodes = self.truth.renewed_at.keys() - second_job.nodes
        return any(self.truth.renewed_at[node] >= since for node in old_nodes)

    def _has_dead_job_just_begun(self) -> bool:
        """Whether the first job's first round has formed after its nodes had gone, from records that were left."""
        latest = self.truth.latest
        if latest is None or latest.register.round != 1:
            return False
        return latest.at >= max(self.world.second_job.began_at, self.now - WINDOW)

    def _has_timed_out_in_trouble(self, node: Node) -> bool:
        return self.now - node.agent.since >= self.plan.join_timeout and node.was_unwell_within(WINDOW)

    def _is_known_refusal_of_new_key(self, node: Node, error: BaseException) -> bool:
        next_job = self.plan.next_job
        has_new_key = next_job is not None and next_job.first_key != next_job.second_key
        if not has_new_key or "RDZV_RUN_KEY" not in str(error):
            return False
        return self._has_timed_out_before_id_is_free(node) or self._do_old_records_remain()

    def _has_timed_out_before_id_is_free(self, node: Node) -> bool:
        found = self.world.second_job.found
        if found is None:
            return False

        may_have_members = found.closed is None and found.announced_lost_count < found.member_count
        waited = self.now - node.agent.since
        return may_have_members and self.plan.join_timeout <= waited <= self.plan.closed_ttl

    def _do_old_records_remain(self) -> bool:
        """Whether the first job has left records before its first round, or records with a stretched TTL."""
        old_nodes = self.truth.renewed_at.keys() - self.world.second_job.nodes
        renewals = [self.truth.renewed_at[node] for node in old_nodes if node.node_id in self.world.live_ids]
        if not self.truth.rounds:
            return bool(renewals)

        has_outlived_ttl = any(self.now - renewed_at > self.plan.ttl for renewed_at in renewals)
        return has_outlived_ttl and self.truth.stretch > 1
