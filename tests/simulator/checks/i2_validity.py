"""I2 Validity: a round has between minimum and maximum members. Each has announced for it, and is not drained.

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
        if not rules.min_nodes <= register.world <= rules.max_nodes:
            raise Broken(self.name, f"round {register.round} has {register.world} members; rules: {rules}")

    def check_member_has_announced(self, member: Node, register: Register) -> None:
        record = self.truth.barrier_records.get(member.node_id)
        if record is None or record.last_round >= register.round:
            raise Broken(self.name, f"{member} is in round {register.round} and had not announced for it")

    def check_member_is_not_drained(self, record: Record, write: Write) -> None:
        register = write.before
        if register is None or register.life != write.after.life:
            register = write.after  # the drains of the last life do not count
        if register.drain_reason(record.node_id, record.addr):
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
