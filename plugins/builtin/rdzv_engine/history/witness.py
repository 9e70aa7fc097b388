"""Which member writes the signs of life of a job, and when."""

from __future__ import annotations

import math

from rdzv_core.events import Event, LeaveKind, MembersLost, NodeJoining, NoticeGiven, RoundCompleted, RunClosed
from rdzv_engine.history.entries import JobStopped

SHORTEST_PAUSE, LONGEST_PAUSE = 1.0, 60.0
"""Seconds between two signs. The pause grows by a tenth of the round's age."""

FIRST_RANKS = 8
"""So many members say that they were interrupted, although they are no witnesses."""


class Witness:
    """Follows the events of one node. Rank 0 is the witness, and so is a leader that sees members of its round go."""

    def __init__(self) -> None:
        self._round: RoundCompleted | None = None
        self._began, self._waits_since = 0.0, math.inf
        self.due = math.inf
        """The monotonic time of the next sign."""

    def hear(self, event: Event, now: float) -> None:
        """Take an event of this node."""
        if isinstance(event, RoundCompleted):
            self._round, self._began, self._waits_since = event, now, math.inf
            self.due = now + SHORTEST_PAUSE if event.rank == 0 else math.inf
        elif self._round is None or getattr(event, "round", 0) > self._round.round:
            self._round, self.due = None, math.inf
        elif isinstance(event, RunClosed):
            self.due = math.inf
        elif isinstance(event, MembersLost | NoticeGiven):
            self._began, self.due = now, now + SHORTEST_PAUSE
        elif isinstance(event, NodeJoining):
            self._waits_since = min(self._waits_since, now)

    def testify(self, reason: str, now: float, at: str, *, leaves: LeaveKind | None = None) -> JobStopped | None:
        """Return a sign of life with the time of day ``at``, and plan the next. None if this node is no witness."""
        own, interrupted = self._round, leaves == "interrupted"
        if own is None or (self.due == math.inf and not (interrupted and own.rank < FIRST_RANKS)):
            return None
        self.due = math.inf if leaves else now + min(SHORTEST_PAUSE + (now - self._began) / 10, LONGEST_PAUSE)
        author = {"run_id": own.run_id, "node_id": own.node_id, "backend": own.backend, "at": at}
        waited = round(max(0.0, now - self._waits_since), 3)
        return JobStopped(**author, round=own.round, reason=reason, waited=waited, interrupted=interrupted)
