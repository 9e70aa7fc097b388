"""The sentence that sums up a job: the last line of a launcher's log, and the first of an account."""

from __future__ import annotations

from rdzv_core.text import counted, show_duration

VERBS = {
    "success": "Succeeded after",
    "failed": "Failed after",
    "closed": "Closed by hand after",
    "ended": "Ended after",
}
"""How the sentence begins, by the outcome of the job."""


def describe_job(verb: str, rounds: int, seconds: float | None, loss: str) -> str:
    """Return ``Succeeded after 3 rounds in 2 h 10 min; 95 s were lost to 2 restarts.``, or the like."""
    length = "" if seconds is None else f" in {show_duration(seconds)}"
    return f"{verb} {counted(rounds, 'round')}{length}{loss and f'; {loss}'}."


def describe_loss(seconds: float, restarts: int, *, is_complete: bool) -> str:
    """Say what the restarts have cost, if that is known. The time is a lower bound unless it is complete."""
    if not restarts or (seconds < 0.05 and not is_complete):
        return ""
    return f"{'' if is_complete else 'at least '}{show_duration(seconds)} were lost to {counted(restarts, 'restart')}"
