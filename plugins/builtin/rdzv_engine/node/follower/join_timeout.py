"""Ends a join that has run out of time, unless a round has taken the node at the last moment (rule 9).

A leader may choose the node as a member until the node has withdrawn its record.
"""

from __future__ import annotations

from collections.abc import Callable

from rdzv_core.errors import RendezvousTimeoutError, see
from rdzv_engine.machine.state.register import page_count
from rdzv_engine.machine.state.view import View
from rdzv_engine.node.base.node_lists import read_page, read_view
from rdzv_engine.node.base.orders import Steps
from rdzv_engine.node.base.replica import Replica
from rdzv_engine.node.base.reporter import Reporter
from rdzv_engine.node.base.settings import SessionSettings
from rdzv_engine.node.follower.following import Follower
from rdzv_engine.node.follower.waiting import WaitReports
from rdzv_engine.node.liveness.contact import Contact
from rdzv_engine.node.liveness.presence import Presence

LARGEST_ROUND_TO_READ = 256
"""The largest round whose members a node reads for its error message. All nodes may time out at the same moment."""


class JoinTimeout:
    """Ends a join. ``maintain_record`` renews this node's record if that is due, and ``withdraw`` removes it."""

    def __init__(
        self,
        settings: SessionSettings,
        *,
        replica: Replica,
        presence: Presence,
        follower: Follower,
        contact: Contact,
        waiting: WaitReports,
        reporter: Reporter,
        maintain_record: Callable[[], Steps[None]],
        withdraw: Callable[[], Steps[None]],
    ) -> None:
        self._settings = settings
        self._replica = replica
        self._presence = presence
        self._follower = follower
        self._contact = contact
        self._waiting = waiting
        self._reporter = reporter
        self._maintain_record = maintain_record
        self._withdraw = withdraw

    def give_up(self) -> Steps[None]:
        """Look for a rank, withdraw, look once more, and only then give up."""
        # If another job has the run, that is a better error than a timeout.
        if self._follower.newcomer.conflicts_with_announced_nodes:
            raise self._follower.newcomer.refusal()

        view = yield from self._read_view_for_error()
        yield from self._renew_record()

        # Look before withdrawing: if this node has a rank, a withdrawal would make the others restart.
        has_rank = yield from self._find_assignment()
        if has_rank:
            return
        if self._presence.is_announced:  # the store has its record
            yield from self._withdraw()

        # Look again: until the withdrawal, a leader could still choose this node.
        has_rank = yield from self._find_assignment()
        if has_rank:
            return

        text = yield from self._waiting.explain_timeout(view)
        # Each is empty unless the store had that problem.
        text += self._contact.trouble_sentence + self._contact.slowness_sentence
        pointer_to_docs = see("It waits")
        self._follower.fail_join(RendezvousTimeoutError(f"{text} {pointer_to_docs}"))

    def _read_view_for_error(self) -> Steps[View]:
        """Read which nodes are there. Skip the last round's members if their pages would delay a keep-alive."""
        register = self._replica.last_seen
        calls = 2 + page_count(register.member_count) if register is not None else 0  # 2: the roster and the history
        has_time = calls * self._contact.median_call_seconds < self._presence.interval
        return (yield from read_view(register, largest=LARGEST_ROUND_TO_READ if has_time else 0))

    def _find_assignment(self) -> Steps[bool]:
        """Return whether a round lists this node by now. If so, extend the join, and begin to enter that round."""
        yield from self._replica.read()
        register = self._replica.last_seen
        stage = self._follower.stage
        if register is None or register.closed is not None:
            return False  # there is no round
        if register.announced_lost_count:
            return False  # the round has lost a member, so it cannot start
        if register.round <= stage.last_left_round:
            return False  # this node has left that round
        if stage.report.failed_connect_rounds:
            return False  # if each new rank extended the join, it would never end (rule 6)

        page = yield from read_page(register, self._reporter.node_id)
        if page is None or self._reporter.node_id not in page.rank_by_id:
            return False

        self._reporter.note("got a rank just before the timeout; continuing")
        self._follower.extend_join(self._settings.bootstrap_timeout)
        yield from self._renew_record()
        yield from self._follower.follow_register()
        return True

    def _renew_record(self) -> Steps[None]:
        """Send a keep-alive if one is due. This node may have a rank, so its record must not expire on a slow store."""
        if self._presence.is_announced:
            yield from self._maintain_record()
