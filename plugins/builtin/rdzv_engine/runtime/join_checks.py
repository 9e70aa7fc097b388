"""Asks the hooks that may keep a node out, before and after a join. Waits while most hosts fail them (rule 21)."""

from __future__ import annotations

import logging
import socket
import time
from collections.abc import Callable
from contextlib import suppress

from rdzv_core.api import (
    JoinedRound,
    Observers,
)
from rdzv_core.errors import RendezvousError, RendezvousTimeoutError, RendezvousVetoError
from rdzv_core.events import JoinVetoed
from rdzv_core.text import mask_secrets
from rdzv_engine.machine.news import must_leave_unfit
from rdzv_engine.machine.register import Unfit
from rdzv_engine.node.contact import REMINDER
from rdzv_engine.node.orders import (
    Abandon,
    CheckFailed,
    Joined,
)
from rdzv_engine.runtime.runner import Runner

logger = logging.getLogger("rdzv_core.dynamic")

NEWS_PAUSE = 0.01
"""Seconds between two looks at the leader's answer."""

RECHECK_SECONDS = 2.0
"""Seconds after which a node that waits asks its hooks again."""

SHARED_FAULT = "Most hosts fail their checks, so this one stays, and waits up to %.0f s for the checks to pass: %s."


class JoinChecks:
    """Runs in the thread of the user who joins."""

    def __init__(self, runner: Runner, ttl: float) -> None:
        self._runner, self._session, self._ttl = runner, runner.session, ttl
        self._run_id, self._node_id = runner.session.reporter.run_id, runner.session.reporter.node_id
        self._before_join: list[Callable[[str, str], str | None]] = []
        self._after_join: list[Callable[[str, str, JoinedRound], str | None]] = []

    def add(self, observers: Observers) -> None:
        """Ask the checks of these observers too."""
        if observers.before_join is not None:
            self._before_join.append(observers.before_join)
        if observers.after_join is not None:
            self._after_join.append(observers.after_join)

    def before_join(self, limit: float, is_closed: Callable[[], bool]) -> None:
        """Raise if this node must stay out. It waits for at most ``limit`` seconds; ``is_closed`` reads the store."""
        veto = self._find_veto()
        if veto is not None:
            is_member = self._session.follower.stage.member_of is not None and self._runner.is_running
            veto = self._outwait(veto, limit) if is_member else self._wait_with_members(veto, limit, is_closed)
        self._obey_veto(veto)

    def _find_veto(self) -> str | None:
        vetoes = (check(self._run_id, self._node_id) for check in self._before_join)
        return next((mask_secrets(str(veto)) for veto in vetoes if veto is not None), None)

    def _wait_with_members(self, veto: str | None, limit: float, is_closed: Callable[[], bool]) -> str | None:
        """For a new node: wait while most members fail their checks too. Return the veto if it must leave."""
        deadline, remind_at = time.monotonic() + limit, 0.0
        while veto is not None and (now := time.monotonic()) < deadline:
            is_shared = False
            with suppress(RendezvousError):
                stored = None if is_closed() else self._session.replica.stored
                is_shared = stored is not None and stored.unfit is Unfit.MOST
            if not is_shared:
                return self._find_veto() if remind_at else veto  # the fault may have passed just now
            if now >= remind_at:
                remind_at = now + REMINDER
                logger.warning(SHARED_FAULT, deadline - now, veto)
            time.sleep(RECHECK_SECONDS)
            veto = self._find_veto()
        return veto

    def _outwait(self, veto: str | None, limit: float) -> str | None:
        """Wait while other members may have the same fault (rule 21). Return the veto if this node must leave."""
        session = self._session
        began = asked_at = checked_at = remind_at = time.monotonic()
        self._runner.post(CheckFailed(str(veto)))
        while veto is not None:
            now, news = time.monotonic(), session.follower.news
            if news.closed is not None or session.follower.workers.own_notice is not None:
                return None  # the join fails at once, and says why
            if session.failure is not None:
                raise session.failure
            if news.unfit is not None or session.contact.outage_since is not None:
                asked_at = now
            is_shared, left = news.unfit is Unfit.MOST, began + limit - now
            if is_shared and left <= 0:
                self._runner.post(Abandon())
                text = f"Most hosts of run '{self._run_id}' have failed their checks for {limit:.0f} s"
                raise session.reporter.sign(RendezvousTimeoutError(f"{text} (join_timeout). This one: {veto}."))
            if left <= 0 or not self._runner.is_running or must_leave_unfit(news, now - asked_at, self._ttl):
                return veto
            if is_shared and now >= remind_at:
                remind_at = now + REMINDER
                logger.warning(SHARED_FAULT, left, veto)
            if now >= checked_at + RECHECK_SECONDS:
                veto, checked_at = self._find_veto(), time.monotonic()
            else:
                time.sleep(NEWS_PAUSE)
        return None

    def after_join(self, joined: Joined, is_current: Callable[[], bool]) -> None:
        """Raise if this node must give its rank back."""
        report = self._session.follower.stage.report
        shown = JoinedRound(
            store=joined.store,
            rank=joined.assignment.rank,
            world=joined.assignment.world,
            addr=self._session.presence.identity.addr,
            follows_failure=bool(report.failure or report.stall),
            is_current=is_current,
            was_spare=joined.was_spare,
        )
        for check in self._after_join:
            self._obey_veto(check(self._run_id, self._node_id, shown))

    def _obey_veto(self, veto: str | None) -> None:
        if veto is None:
            return
        veto, reporter = mask_secrets(str(veto)), self._session.reporter
        self._runner.start()  # so that leaving completes the history, which lists this node
        self._runner.post(Abandon())  # so that the others do not wait for it
        addr = socket.gethostname()
        with suppress(RendezvousError):
            addr = self._session.presence.identity.addr or self._runner.stores.locate()
        reporter.tell(JoinVetoed, reason=veto, addr=addr)
        raise reporter.sign(RendezvousVetoError(f"This node may not join run '{self._run_id}': {veto}"))
