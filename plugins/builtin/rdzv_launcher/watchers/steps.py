"""What the signs of a worker show about its steps."""

from __future__ import annotations

from rdzv_launcher.rules.signs import AGAINST_STALL, WorkerSigns

SAMPLES = 50
"""The usual time of a step is the median of the last so many samples."""

NOT_STARTED = WorkerSigns()


def seconds_of_new_calls(before: WorkerSigns, after: WorkerSigns, timers_reset_at: float) -> float | None:
    """Return the seconds between the last calls of two looks; None if that is not the time of ordinary steps."""
    has_new_call = after.progress_called_at > before.progress_called_at
    began_after_reset = before.progress_called_at > timers_reset_at  # else the time includes a suspension or a notice
    if has_new_call and began_after_reset and not announced_pause(before):
        return after.progress_called_at - before.progress_called_at
    return None


def steps_advanced(signs: WorkerSigns) -> int:
    """Return by how much the worker's step has grown since the first one that it reported."""
    return (signs.step or 0) - (signs.first_step or 0)


def announced_pause(signs: WorkerSigns) -> float:
    """Return the seconds that may pass after the worker's last call; 0 without a pause."""
    end = signs.pause_end(AGAINST_STALL)
    return end - signs.progress_called_at if end > signs.progress_called_at else 0.0
