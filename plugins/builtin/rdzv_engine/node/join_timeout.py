"""Ends a join that has run out of time, unless a round has taken the node at the last moment (rule 9)."""

from __future__ import annotations

from collections.abc import Callable

from rdzv_core.errors import (
    RendezvousTimeoutError,
    see,
)
from rdzv_engine.machine.register import page_count
from rdzv_engine.node.contact import Contact
from rdzv_engine.node.following import Follower
from rdzv_engine.node.node_lists import read_page, read_view
from rdzv_engine.node.orders import (
    Steps,
)
from rdzv_engine.node.presence import Presence
from rdzv_engine.node.replica import Replica
from rdzv_engine.node.reporter import Reporter
from rdzv_engine.node.settings import SessionSettings
from rdzv_engine.node.waiting import WaitReports

NAMED_WORLD = 256
"""Members up to which a node that has run out of time reads who they were: each may do so, all at the same moment."""


class JoinTimeout:
    """``be_present`` renews this node's record if that is due, and ``withdraw`` removes it."""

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
        be_present: Callable[[], Steps[None]],
        withdraw: Callable[[], Steps[None]],
    ) -> None:
        self._settings, self._reporter, self._waiting = settings, reporter, waiting
        self._replica, self._presence, self._follower, self._contact = replica, presence, follower, contact
        self._be_present, self._withdraw = be_present, withdraw

    def give_up(self) -> Steps[None]:
        """Look, withdraw, look once more, and only then give up.

        The first look spares the others a member that seems to leave; only the second one can be relied on.
        On a slow store the record must outlast these calls, because the node may have a rank.
        """
        if self._follower.newcomer.is_kept_out:
            raise self._follower.newcomer.refusal()
        register = self._replica.stored
        calls = 2 + page_count(register.world) if register is not None else 0  # with the roster and the history
        can_name = calls * self._contact.delay < self._presence.interval
        view = yield from read_view(register, largest=NAMED_WORLD if can_name else 0)
        yield from self._stay_present()
        if (yield from self._find_assignment()):
            return
        if self._presence.is_there:
            yield from self._withdraw()
        if not (yield from self._find_assignment()):
            text = yield from self._waiting.explain_timeout(view)
            text += self._contact.last_refusal + self._contact.slowness
            self._follower.fail(RendezvousTimeoutError(f"{text} {see('It waits')}"))

    def _find_assignment(self) -> Steps[bool]:
        """Look whether a round lists this node by now; if so, give it the time to go into it."""
        yield from self._replica.read()
        register = self._replica.stored
        if register is None or register.closed is not None or register.lost:
            return False
        if register.round <= self._follower.stage.last_round or self._follower.stage.report.attempts:
            return False
        page = yield from read_page(register, self._reporter.node_id)
        if page is None or self._reporter.node_id not in page.ranks:
            return False
        self._reporter.note("got a rank just before the timeout; continuing")
        self._follower.extend(self._settings.bootstrap_timeout)
        yield from self._stay_present()
        yield from self._follower.react()
        return True

    def _stay_present(self) -> Steps[None]:
        if self._presence.is_there:
            yield from self._be_present()
