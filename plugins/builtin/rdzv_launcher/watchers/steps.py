"""What two looks at a worker show about the length of its steps."""

from __future__ import annotations

from rdzv_launcher.rules.signs import AGAINST_STALL, Signs

SAMPLES = 50
"""The usual time of a step is the median of the last so many samples."""

NOT_STARTED = Signs()


def time_between(before: Signs, after: Signs, timers_reset: float) -> float | None:
    """Return the seconds between the last calls of two looks; None if there was no new call, or a pause."""
    is_timed = after.stepped > before.stepped > timers_reset and not announced_pause(before)
    return after.stepped - before.stepped if is_timed else None


def announced_pause(signs: Signs) -> float:
    """Return the seconds that may pass after the worker's last call; 0 without a pause."""
    end = signs.pause_end(AGAINST_STALL)
    return end - signs.stepped if end > signs.stepped else 0.0
