"""The sentence that sums up a job: the last line of a launcher's log, and the first of its summary."""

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


def describe_loss(seconds: float, restarts: int, steps: int, step_seconds: float, *, is_complete: bool) -> str:
    """Say what the restarts and the repeated ``steps`` have cost. That is a lower bound unless it is complete."""
    if not restarts or (seconds < 0.05 and not is_complete):
        return ""
    loss = f"{'' if is_complete else 'at least '}{show_duration(seconds)} were lost to {counted(restarts, 'restart')}"
    if steps:
        loss += f", plus {counted(steps, 'repeated step')}"
    return f"{loss} (about {show_duration(step_seconds)})" if step_seconds >= 0.05 else loss
