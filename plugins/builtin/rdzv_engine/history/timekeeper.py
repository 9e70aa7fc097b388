"""Which member keeps writing into the history that its job is still alive, and when.

A killed job cannot say when it ended. So one member, the *timekeeper*, keeps writing a ``JobStopped`` in advance. The
last such *provisional stop* tells when the job has really stopped.
"""

from __future__ import annotations

import math

from rdzv_core.events import (
    Event,
    LeaveKind,
    MembersLost,
    NodeJoining,
    NoticeGiven,
    RankAssigned,
    RoundCompleted,
    RunClosed,
)
from rdzv_engine.history.entries import JobStopped

# Seconds between two provisional stops.
SHORTEST_PAUSE = 1.0
LONGEST_PAUSE = 60.0

AGE_PER_SECOND_OF_PAUSE = 10
"""The pause grows by one second whenever the round gets so many seconds older, so that a long job writes little."""

FIRST_RANKS = 8
"""Members with a rank below this write a provisional stop when they leave at Ctrl-C, timekeepers or not."""


class Timekeeper:
    """Decides when one node writes a provisional stop: a ``JobStopped`` that is stored in case the job is killed.

    Rank 0 is the timekeeper, which writes them, and so is a leader that sees members of its round go.
    """

    def __init__(self) -> None:
        self._round: RoundCompleted | None = None
        """The round of which this node is a member."""
        self._began = 0.0
        """The pauses between two writes grow with the time since this moment."""
        self._waits_since = math.inf
        """Since when this node waits for the next round; infinite if it does not."""
        self._last_round_number = 0
        """Of the last round of which this node was a member."""
        self._took_over_at: float | None = None
        """When this node became rank 0 of a job that ran without it; None once it has reported the startup."""
        self.next_write_at = math.inf
        """The monotonic time of the next provisional stop; infinite if this node is no timekeeper."""

    def hear(self, event: Event, now: float) -> None:
        """Update from an event of this node whether it must keep writing that the job is alive, and when next."""
        if isinstance(event, RankAssigned):
            has_missed_last_round = event.round > self._last_round_number + 1
            self._took_over_at = now if event.rank == 0 and has_missed_last_round else None

        if isinstance(event, RoundCompleted):
            # A round begins with this node as a member.
            self._round = event
            self._last_round_number = event.round
            self._began = now
            self._waits_since = math.inf
            self.next_write_at = now + SHORTEST_PAUSE if event.rank == 0 else math.inf
        elif self._round is None or getattr(event, "round", 0) > self._round.round:
            # This node is in no round, or the event is about a later one: the job goes on without this node.
            self._round = None
            self.next_write_at = math.inf
        elif isinstance(event, RunClosed):
            # The history now says when the job has ended, so it needs no more provisional stops.
            self.next_write_at = math.inf
        elif isinstance(event, MembersLost | NoticeGiven):
            # This node leads, and sees members go. It becomes a timekeeper, because rank 0 may be among them. It
            # begins with short pauses, because the whole job may stop soon.
            self._began = now
            self.next_write_at = now + SHORTEST_PAUSE
        elif isinstance(event, NodeJoining):
            # This node has left its round, and waits for the next. If it joins several times, the first time counts.
            self._waits_since = min(self._waits_since, now)

    def measure_startup(self, first_step_at: float | None) -> float | None:
        """Return the seconds until the first step, once, if this node has taken over as rank 0; otherwise None.

        If no member of the round before has stayed, no node has seen both ends of the restart.
        """
        took_over_at = self._took_over_at
        if took_over_at is None or first_step_at is None:
            return None
        if first_step_at < took_over_at:
            return None  # that step belongs to an earlier round

        self._took_over_at = None
        return round(first_step_at - took_over_at, 3)

    def make_stop(self, reason: str, now: float, at: str, *, leaves: LeaveKind | None = None) -> JobStopped | None:
        """Return a ``JobStopped`` to store in case the job dies now, and plan the next. None if this node writes none.

        ``at`` is the time of day. ``leaves`` says how this node leaves the run, if it does; this one is then its last.
        """
        own_round = self._round
        if own_round is None:
            return None

        # Ctrl-C may reach another member before the timekeeper. That member writes a provisional stop too, or the
        # history would show its leaving as a fault.
        is_interrupted = leaves == "interrupted"
        reports_interrupt = is_interrupted and own_round.rank < FIRST_RANKS
        is_timekeeper = self.next_write_at != math.inf
        if not is_timekeeper and not reports_interrupt:
            return None

        age = now - self._began
        pause = min(SHORTEST_PAUSE + age / AGE_PER_SECOND_OF_PAUSE, LONGEST_PAUSE)
        self.next_write_at = math.inf if leaves else now + pause

        waited = max(0.0, now - self._waits_since)  # 0 while this node does not wait for a round
        return JobStopped(
            run_id=own_round.run_id,
            node_id=own_round.node_id,
            backend=own_round.backend,
            at=at,
            round=own_round.round,
            reason=reason,
            waited=round(waited, 3),
            interrupted=is_interrupted,
            leave_kind=leaves or "",
            addr=own_round.addr,
        )
