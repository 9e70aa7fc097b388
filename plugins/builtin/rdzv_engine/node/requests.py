"""What users wait for, besides a round: to close the run, and to know whether it is closed."""

from __future__ import annotations

import math
from random import Random

from rdzv_core.errors import (
    RendezvousError,
)
from rdzv_engine.machine.register import Closed, Register, closing
from rdzv_engine.node.clock import Clock
from rdzv_engine.node.following import Follower
from rdzv_engine.node.leading import word
from rdzv_engine.node.orders import (
    Close,
    Look,
    Steps,
    reject,
    resolve,
)
from rdzv_engine.node.presence import Presence
from rdzv_engine.node.replica import Replica
from rdzv_engine.node.reporter import Reporter
from rdzv_engine.node.settings import SessionSettings


class Requests:
    """Answers the requests of one node's users, oldest first."""

    def __init__(
        self,
        settings: SessionSettings,
        *,
        replica: Replica,
        presence: Presence,
        follower: Follower,
        clock: Clock,
        chance: Random,
        reporter: Reporter,
    ) -> None:
        self._settings, self._clock, self._chance, self._reporter = settings, clock, chance, reporter
        self._replica, self._presence, self._follower = replica, presence, follower
        self.pending: dict[Close | Look, float] = {}
        """Each request with its deadline."""
        self.has_closed = False
        """This node has closed the run, and has yet to set how long the closed register is kept."""

    def answer_all(self) -> Steps[None]:
        """Answer each request. One whose call fails stays pending."""
        for request in [*self.pending]:
            yield from self._answer(request)
            del self.pending[request]

    def fail(self, error: RendezvousError, due_by: float = math.inf) -> None:
        """End the requests with an error; with ``due_by``, only those whose deadline has come by then."""
        for request in [request for request, deadline in self.pending.items() if deadline <= due_by]:
            del self.pending[request]
            reject(request.promise, self._reporter.sign(error))

    def _answer(self, message: Close | Look) -> Steps[None]:
        if isinstance(message, Look):
            yield from self._replica.read()
            stored = self._replica.stored
            resolve(message.promise, stored is not None and stored.closed is not None)
        else:
            yield from self._close(message)

    def _close(self, close: Close) -> Steps[None]:
        """Close the run, by compare-and-set from what is stored at each attempt (rule 9)."""
        while True:
            if not self._replica.is_read:
                yield from self._replica.read()
            register = self._replica.stored
            if close.only_own and not self._owns(register):
                self._reporter.note("does not close the run: a later round or a new job has started")
                resolve(close.promise, False)
                return
            if register is not None and register.closed is not None and (close.only_own or register.closed.by_hand):
                yield from self._follower.react()  # before this node goes, it tells its own watchers too
                resolve(close.promise, True)
                return
            if (yield from self._replica.write(self._closed(register, close))):
                self._replica.remember(own=True)
                self.has_closed = True
                if not self._presence.is_there:  # no keep-alive will give the register a time to live
                    yield from self._presence.withdraw(self._settings.closed_ttl)

    def _owns(self, register: Register | None) -> bool:
        assignment = self._follower.stage.member_of
        return assignment is not None and register is not None and register.round_id == assignment.round_id

    def _closed(self, register: Register | None, close: Close) -> Register:
        reason = f"{close.reason} (host {self._presence.identity.addr})" if close.outcome == "failed" else close.reason
        closed = Closed(by=self._reporter.node_id, outcome=close.outcome, reason=reason, at=self._clock.wall())
        if register is None:
            first = Register(life=word(self._chance), revision=0, write_id="", rules=self._settings.rules)
            register = self._replica.known or first
        return closing(register, word(self._chance), closed)
