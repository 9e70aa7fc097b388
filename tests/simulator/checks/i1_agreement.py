"""I1 Agreement: all nodes that return from a round with one id see the same members. Ranks are 0 to n-1, each once.

It has no exception.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from rdzv_engine.machine.follow import Assignment
from rdzv_engine.machine.state.register import Register
from rdzv_engine.node.base.orders import Joined
from tests.simulator.checks.base import Invariant
from tests.simulator.checks.ground_truth import Write
from tests.simulator.journal import Broken

if TYPE_CHECKING:
    from tests.simulator.node import Node


class Agreement(Invariant):
    name = "I1"

    def on_new_round(self, write: Write) -> None:
        if write.after.round_id in self.truth.ranks:  # a round without pages breaks I2
            self.check_ranks_are_complete(write.after)

    def on_return(self, node: Node, joined: Joined) -> None:
        self.check_round_was_formed(node, joined.assignment)
        self.check_rank_is_that_of_pages(node, joined.assignment)
        self.check_members_return_the_same(node, joined)

    def check_ranks_are_complete(self, register: Register) -> None:
        ranks = sorted(self.truth.ranks[register.round_id].values())
        if ranks != list(range(register.member_count)):
            raise Broken(self.name, f"round {register.round} of {register.member_count} has the ranks {ranks}")

    def check_round_was_formed(self, node: Node, assignment: Assignment) -> None:
        if assignment.round_id not in self.truth.rounds:
            raise Broken(self.name, f"{node} returned from round {assignment.round_id}, which nobody formed")

    def check_rank_is_that_of_pages(self, node: Node, assignment: Assignment) -> None:
        ranks = self.truth.ranks[assignment.round_id]
        if assignment.rank != ranks.get(node.node_id) or assignment.member_count != len(ranks):
            raise Broken(
                self.name, f"{node} returned as {assignment.rank} of {assignment.member_count}; the pages say {ranks}"
            )

    def check_members_return_the_same(self, node: Node, joined: Joined) -> None:
        returned = self.truth.rounds[joined.assignment.round_id].returned
        if not returned:
            return

        self.has_judged = True
        first_node, first = next(iter(returned.items()))
        if _shared_values(joined) != _shared_values(first):
            raise Broken(self.name, f"{node} returned {joined}, {first_node} {first}")


def _shared_values(joined: Joined) -> tuple[object, ...]:
    return joined.assignment.member_count, joined.assignment.round, joined.address
