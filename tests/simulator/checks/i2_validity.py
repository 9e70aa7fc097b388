"""I2 Validity: a round has between minimum and maximum members. Each has announced for it, and is not drained.

With ``segment``, its ranks form whole segments, each from one domain. Nodes without a domain give at most one.

Exception: a store that loses data may bring an old record of a dead node back, until that expires.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from rdzv_engine.machine.state.record import Record
from rdzv_engine.machine.state.register import Register
from tests.simulator.checks.base import Invariant
from tests.simulator.checks.bounds import STALE
from tests.simulator.checks.ground_truth import WINDOW, Write
from tests.simulator.journal import Broken
from tests.simulator.plan import CALL_SECONDS

if TYPE_CHECKING:
    from tests.simulator.node import Node


class Validity(Invariant):
    name = "I2"

    def on_new_round(self, write: Write) -> None:
        self.check_pages_come_first(write)
        self.check_size(write.after)
        if self.plan.segment:
            domains = self._domains_by_rank(write.after)
            self.check_segments_are_whole(domains, write.after)
            self.check_nodes_without_domain_give_one_segment(domains, write.after)

        for member in self.truth.members(write.after.round_id):
            if not member.alive and self.truth.lost_data_within(WINDOW):
                continue

            self.has_judged = True
            self.check_member_has_announced(member, write.after)
            record = self.truth.barrier_records[member.node_id]
            self.check_member_is_not_drained(record, write)
            self.check_member_is_in_no_other_round(member, write)
            self.check_member_has_same_rules(record, write.after)

    def check_pages_come_first(self, write: Write) -> None:
        if write.after.round_id not in self.truth.ranks:
            raise Broken(self.name, f"{write.node} wrote round {write.after.round} before its pages")

    def check_size(self, register: Register) -> None:
        rules = register.rules
        if not rules.min_nodes <= register.member_count <= rules.max_nodes:
            raise Broken(self.name, f"round {register.round} has {register.member_count} members; rules: {rules}")

    def _domains_by_rank(self, register: Register) -> list[str]:
        ranks = self.truth.ranks[register.round_id]
        members = sorted(self.truth.members(register.round_id), key=lambda member: ranks[member.node_id])
        return [self.plan.nodes[member.place].domain for member in members]

    def check_segments_are_whole(self, domains: list[str], register: Register) -> None:
        size = self.plan.segment
        for first in range(0, len(domains), size):
            if domains[first : first + size] != [domains[first]] * size:
                raise Broken(self.name, f"round {register.round} splits a segment of {size}; its domains: {domains}")

    def check_nodes_without_domain_give_one_segment(self, domains: list[str], register: Register) -> None:
        count = domains.count("")
        if count > self.plan.segment:
            raise Broken(self.name, f"round {register.round} has {count} members without a domain")

    def check_member_has_announced(self, member: Node, register: Register) -> None:
        record = self.truth.barrier_records.get(member.node_id)
        if record is None or record.last_left_round >= register.round:
            raise Broken(self.name, f"{member} is in round {register.round} and had not announced for it")

    def check_member_is_not_drained(self, record: Record, write: Write) -> None:
        register = write.before
        if register is None or register.life != write.after.life:
            register = write.after  # the drains of the last life do not count
        if register.exclusion_of(record.node_id, record.addr):
            raise Broken(self.name, f"{record.node_id} is in round {write.after.round}, and is drained")

    def check_member_is_in_no_other_round(self, member: Node, write: Write) -> None:
        if self.now - write.request.at > CALL_SECONDS:
            return  # the network has delayed this write

        busy_for = self.now - self.truth.busy_since.get(member.node_id, self.now)
        if busy_for > STALE + 1.0:
            raise Broken(self.name, f"{member} is in round {write.after.round}, and in another for {busy_for:.1f} s")

    def check_member_has_same_rules(self, record: Record, register: Register) -> None:
        if record.min_nodes != register.rules.min_nodes or record.max_nodes != register.rules.max_nodes:
            raise Broken(self.name, f"{record.node_id} is in round {register.round} and has other rules")
