"""Sound: a session neither crashes nor loops, and its parts do not contradict each other.

It has no exception.
"""

from __future__ import annotations

import traceback
from typing import TYPE_CHECKING, NoReturn

from tests.simulator.checks.base import Invariant
from tests.simulator.journal import Broken

if TYPE_CHECKING:
    from tests.simulator.node import Node

MOST_ORDERS = 200
"""Orders of one node at one instant, above which it must be in a loop."""


class Sound(Invariant):
    name = "sound"

    def check_session_does_not_crash(self, node: Node, error: Exception) -> NoReturn:
        """The session has raised this error."""
        trace = "".join(traceback.format_exception(error))
        raise Broken(self.name, f"the session of {node} broke: {trace}")

    def check_session_does_not_loop(self, node: Node, orders_at_once: int) -> None:
        if orders_at_once > MOST_ORDERS:
            raise Broken(self.name, f"the session of {node} loops; its story: {'; '.join(node.session.reporter.story)}")

    def check_session_is_consistent(self, node: Node) -> None:
        self.has_judged = True
        session = node.session
        stage = node.stage
        replica = session.replica
        is_readable = replica.is_from_store and not replica.has_other_key

        contradictions = {
            "an address without a rank": stage.connecting_to is not None and stage.assignment is None,
            "an address of a member": stage.connecting_to is not None and stage.join is None,
            "a claim without a rank": stage.has_claim and stage.assignment is None,
            "done, and waits for a round": stage.is_done and stage.join is not None,
            "leads, and is not in the store": session.lease.term is not None and not session.presence.is_announced,
            "a register without a token": is_readable and (replica.last_seen is None) != (replica.token is None),
            "waits for others, and is no member": session.follower.num_nodes_waiting > 0
            and stage.member_assignment is None,
        }
        if any(contradictions.values()):
            found = ", ".join(text for text, is_so in contradictions.items() if is_so)
            raise Broken(self.name, f"the session of {node} contradicts itself: {found}")
