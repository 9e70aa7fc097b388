"""What users wait for, besides a round: to close the run, and to know whether it is closed.

A close with ``only_own_round`` comes from ``shutdown()``, and applies only to the round that this node is in.
"""

from __future__ import annotations

import math
from random import Random

from rdzv_core.errors import RendezvousError
from rdzv_engine.machine.state.register import Closed, Register, closed_revision
from rdzv_engine.node.base.clock import Clock
from rdzv_engine.node.base.orders import Close, Look, Steps, reject, resolve
from rdzv_engine.node.base.random_ids import random_id
from rdzv_engine.node.base.replica import Replica
from rdzv_engine.node.base.reporter import Reporter
from rdzv_engine.node.base.settings import SessionSettings
from rdzv_engine.node.follower.following import Follower
from rdzv_engine.node.liveness.presence import Presence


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
        rng: Random,
        reporter: Reporter,
    ) -> None:
        self._settings = settings
        self._replica = replica
        """Reads and writes the register."""
        self._presence = presence
        """Writes the record by which this node shows that it lives, and withdraws it."""
        self._follower = follower
        """Acts on the register, and knows the round that this node is in."""
        self._clock = clock
        self._rng = rng
        self._reporter = reporter
        self.deadline_by_request: dict[Close | Look, float] = {}
        self.must_withdraw_after_close = False
        """This node has closed the run, and has yet to set how long the closed register is kept."""

    def answer_all(self) -> Steps[None]:
        """Answer each request. One whose call fails stays pending."""
        for request in [*self.deadline_by_request]:
            yield from self._answer(request)
            del self.deadline_by_request[request]

    def fail(self, error: RendezvousError, due_by: float = math.inf) -> None:
        """End the requests with an error; with ``due_by``, only those whose deadline has come by then."""
        due = [request for request, deadline in self.deadline_by_request.items() if deadline <= due_by]
        for request in due:
            del self.deadline_by_request[request]
            reject(request.promise, self._reporter.add_context(error))

    def _answer(self, message: Close | Look) -> Steps[None]:
        if isinstance(message, Look):
            yield from self._replica.read()
            last_seen = self._replica.last_seen
            resolve(message.promise, last_seen is not None and last_seen.closed is not None)
        else:
            yield from self._close(message)

    def _close(self, close: Close) -> Steps[None]:
        """Mark the run as closed in the register, and answer the caller. Retry if another node writes first (rule 9).

        For ``shutdown()`` (``only_own_round``), the run stays open unless the register names this node's own round.
        """
        while True:
            if not self._replica.is_from_store:
                yield from self._replica.read()
            register = self._replica.last_seen

            # A late shutdown() must not close a run that has continued.
            if close.only_own_round and not self._names_own_round(register):
                self._reporter.note("does not close the run: a later round or a new job has started")
                resolve(close.promise, False)
                return

            # Any end satisfies shutdown(). set_closed() replaces another end, because only it keeps new nodes out.
            closed = register.closed if register is not None else None
            if closed is not None and (close.only_own_round or closed.by_hand):
                yield from self._follower.follow_register()  # so that this node emits the end before the caller goes on
                resolve(close.promise, True)
                return

            # The next pass finds the run closed, or tries again.
            is_written = yield from self._replica.write(self._closed_register(register, close))
            if is_written:
                self._replica.remember_if_own_job(own=True)  # this end counts as that of this node's own job
                self.must_withdraw_after_close = True

                # A withdrawal sets when the closed register expires. A node with a record does that when it leaves.
                if not self._presence.is_announced:
                    yield from self._presence.withdraw(self._settings.closed_ttl)

    def _names_own_round(self, register: Register | None) -> bool:
        """Whether the register names the round that this node is a member of."""
        assignment = self._follower.stage.member_assignment
        return assignment is not None and register is not None and register.round_id == assignment.round_id

    def _closed_register(self, register: Register | None, close: Close) -> Register:
        reason = close.reason
        if close.outcome == "failed":
            reason += f" (host {self._presence.identity.addr})"  # the other nodes show this text
        closed = Closed(by=self._reporter.node_id, outcome=close.outcome, reason=reason, at=self._clock.wall())

        if register is None:  # the store has lost it, or the run has never had one
            first = Register(life=random_id(self._rng), revision=0, write_id="", rules=self._settings.rules)
            register = self._replica.own_job_register or first
        return closed_revision(register, random_id(self._rng), closed)
