"""Whether a job is in a crash loop: several short rounds in a row have ended because workers failed.

This is only shown to people. Unlike the leader's backoff, it also counts rounds that have made some progress.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

from rdzv_core.errors import visible
from rdzv_core.events import Event, NodeFailed, RoundDecided
from rdzv_core.text import read_time
from rdzv_engine.machine.register import Ledger, Register, Restart

FEWEST_CRASHES = 3

LONGEST_ROUND = 1800.0
"""Seconds. A large model may load for many minutes before it crashes."""

SHORTEST_RECOVERY = 60.0
"""A loop is over when a round has lasted so many seconds, and twice as long as those that crashed."""


class Crash(NamedTuple):
    """The end of one round."""

    reason: str
    lasted: float
    """Seconds from the start of the round."""


def find_crash_loop(events: Sequence[Event], register: Register, now: float) -> tuple[int, str]:
    """Return the number of crashes in a row and the last error; 0 and no text if the job is in no loop."""
    crashes, decision = _list_latest_crashes(events)
    if decision is None or not crashes:
        return 0, ""

    age = now - _time_of(decision)
    count = max(len(crashes), (register.ledger or Ledger()).streak)  # the history keeps only its last entries
    error = crashes[-1].reason

    # The history gets a crash only just after the next round has formed.
    is_crashing = register.restart_kind is Restart.FAILURE
    is_history_behind = register.round > decision.round
    if is_crashing:
        count += 1
        error = register.reason
    if is_crashing or is_history_behind:
        has_recovered = age >= LONGEST_ROUND
    else:
        longest = max(crash.lasted for crash in crashes[-FEWEST_CRASHES:])
        has_recovered = age >= max(SHORTEST_RECOVERY, 2 * longest)

    if has_recovered or count < FEWEST_CRASHES:
        return 0, ""
    return count, visible(error)


def _list_latest_crashes(events: Sequence[Event]) -> tuple[list[Crash], RoundDecided | None]:
    """Return the crashes of the short rounds directly before the latest round, and the decision of that round."""
    crashes: list[Crash] = []
    decision = None
    failure = None
    for event in events:
        if isinstance(event, NodeFailed):
            failure = event
        elif isinstance(event, RoundDecided):
            crash = _crash_between(decision, failure, event)
            crashes = [*crashes, crash] if crash else []
            decision = event
            failure = None
    return crashes, decision


def _crash_between(first: RoundDecided | None, failure: NodeFailed | None, second: RoundDecided) -> Crash | None:
    """Return how the ``first`` round has crashed; None if it was long, or has ended otherwise."""
    if first is None or failure is None:
        return None
    if second.round != first.round + 1:  # another job has begun
        return None

    lasted = _time_of(second) - second.idle - _time_of(first)  # ``idle`` includes the backoff
    return Crash(failure.reason, lasted) if lasted < LONGEST_ROUND else None


def _time_of(event: Event) -> float:
    return read_time(event.at) or 0.0
