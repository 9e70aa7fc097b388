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

SHORTEST_SHOWN = 0.05
"""Seconds. A shorter time would be shown as zero."""


def describe_job(verb: str, rounds: int, seconds: float | None, loss: str) -> str:
    """Return ``Succeeded after 3 rounds in 2 h 10 min; 95 s were lost to 2 restarts.``, or the like."""
    length = "" if seconds is None else f" in {show_duration(seconds)}"
    ending = f"; {loss}" if loss else ""
    return f"{verb} {counted(rounds, 'round')}{length}{ending}."


def describe_lost_time(seconds: float, restarts: int, steps: int, step_seconds: float, *, is_complete: bool) -> str:
    """Say that the ``restarts`` have cost ``seconds``, and that ``steps`` were done twice, which took ``step_seconds``.

    ``is_complete`` is false if some restart was not fully measured. The cost is then only a lower bound.
    """
    if not restarts:
        return ""
    if seconds < SHORTEST_SHOWN and not is_complete:
        return ""  # "at least 0 s" says nothing

    bound = "" if is_complete else "at least "
    loss = f"{bound}{show_duration(seconds)} were lost to {counted(restarts, 'restart')}"
    if steps:
        loss += f", plus {counted(steps, 'repeated step')}"
    if step_seconds >= SHORTEST_SHOWN:
        loss += f" (about {show_duration(step_seconds)})"
    return loss
