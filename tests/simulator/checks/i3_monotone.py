"""I3 Monotone: revisions grow within a life. No node writes an old life or round over a new one.

Exception: a close by hand replaces any round. ``journal.py`` checks that the round numbers of each node grow.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from rdzv_engine.machine.state.register import Register
from tests.simulator.checks.base import Invariant
from tests.simulator.checks.ground_truth import Write
from tests.simulator.journal import Broken

if TYPE_CHECKING:
    from tests.simulator.node import Node


class Monotone(Invariant):
    name = "I3"

    def on_write(self, write: Write) -> None:
        if write.before is None:
            return

        self.has_judged = True
        if write.before.life == write.after.life:
            self.check_revision_grows(write.node, write.before, write.after)
            self.check_round_does_not_shrink(write.node, write.before, write.after)
        else:
            self.check_open_life_stays(write.node, write.before, write.after)

    def check_revision_grows(self, node: Node, before: Register, after: Register) -> None:
        if after.revision <= before.revision:
            raise Broken(self.name, f"{node} wrote revision {after.revision} over revision {before.revision}")

    def check_round_does_not_shrink(self, node: Node, before: Register, after: Register) -> None:
        if after.round < before.round and not after.is_closed_by_hand:
            raise Broken(self.name, f"{node} wrote round {after.round} over round {before.round}")

    def check_open_life_stays(self, node: Node, before: Register, after: Register) -> None:
        if after.round_id in self.truth.rounds and after.previous_life == before.life:
            return  # the store had fallen back to the life before, and the node restores the newer one
        if before.closed is None:
            raise Broken(self.name, f"{node} overwrote life {before.life} with life {after.life}")
