"""The times that the documentation promises. They are not imported, or a wrong value would move its own check."""

from __future__ import annotations

STALE = 2.0
"""Seconds: no leader writes from an older roster (rule 3)."""

HOLD_INTERVALS = 2.0
"""Keep-alive intervals that a leader waits after a loss of data (rule 13)."""

LAG = 0.25
"""The part of an interval above which a keep-alive is slow (rule 11)."""

LEADER_SECONDS = 2.0
"""Seconds that a launcher waits for the leader after the end of a notice (rule 19)."""

PUSHES_TO_LEARN = 2
"""Pushes in a row until a node learns of a change: one that is under way already, and the one with the change."""

PUSHES_TO_RESTART = PUSHES_TO_LEARN + 1
"""Pushes in a row from a report to the restart: the leader learns of the report, and the members of its decision."""

_STRETCHES = ((1.0, 1), (2.0, 4))
"""The table in slow-stores.md: up to so many intervals for a keep-alive, and the factor for the node's TTL."""


def stretch_for(seconds: float, interval: float) -> int:
    """Return the factor for TTL and interval after a keep-alive that took so long."""
    return next((factor for intervals, factor in _STRETCHES if seconds <= intervals * interval), 8)
