"""What the signs of a worker show about its steps."""

from __future__ import annotations

from rdzv_launcher.rules.signs import AGAINST_STALL, Signs

SAMPLES = 50
"""The usual time of a step is the median of the last so many samples."""

NOT_STARTED = Signs()


def time_between(before: Signs, after: Signs, timers_reset: float) -> float | None:
    """Return the seconds between the last calls of two looks; None if that is not the time of ordinary steps."""
    has_new_call = after.stepped > before.stepped
    began_after_reset = before.stepped > timers_reset  # else the time includes a suspension or a notice
    if has_new_call and began_after_reset and not announced_pause(before):
        return after.stepped - before.stepped
    return None


def steps_advanced(signs: Signs) -> int:
    """Return by how much the worker's step has grown since the first one that it reported."""
    return (signs.step or 0) - (signs.first_step or 0)


def announced_pause(signs: Signs) -> float:
    """Return the seconds that may pass after the worker's last call; 0 without a pause."""
    end = signs.pause_end(AGAINST_STALL)
    return end - signs.stepped if end > signs.stepped else 0.0
