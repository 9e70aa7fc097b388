"""I9 Truth: no success unless the workers of all members have finished their work.

It has no exception.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from tests.simulator.checks.base import Invariant
from tests.simulator.checks.ground_truth import Write
from tests.simulator.journal import Broken

if TYPE_CHECKING:
    from tests.simulator.node import Node


class TrueSuccess(Invariant):
    name = "I9"

    def on_write(self, write: Write) -> None:
        closed = write.after.closed
        if closed is not None and closed.outcome == "success":
            self.check_workers_have_finished(f"{write.node} closed the run", write.after.round_id)

    def on_success(self, node: Node) -> None:
        """A launcher is about to exit with 0. The round that closed the run must have finished, or else its own."""
        known = node.session.replica.own_job_register
        assert known is not None
        if known.closed is None and node.session.follower.news.closed is not None:
            known = self.truth.closed.get(known.life, known)  # it has read the end in the history

        round_id = node.agent.finished if known.closed is None else known.round_id
        self.check_workers_have_finished(f"{node} ends", round_id)

    def check_workers_have_finished(self, claim: str, round_id: str) -> None:
        self.has_judged = True
        register = self.truth.rounds[round_id].register
        if not self.world.job.crew(round_id, register.member_count).has_finished:
            raise Broken(self.name, f"{claim} as a success, but round {register.round} has not finished")
