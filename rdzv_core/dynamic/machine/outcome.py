"""How a job has ended (rule 15). Success needs a report from every member: what is unknown is never a success."""

from __future__ import annotations


def run_outcome(*, members: int, finished: int, lost: int) -> str | None:
    """Return ``success`` or ``failed`` for a run whose last round stands like this; None while the job can go on.

    Args:
        members: The size of the round.
        finished: Members that have reported that their workers finished by themselves.
        lost: Members that are gone without such a report. All others work, wait for a new round, or may only be silent.
    """
    if not finished:
        return None  # even if all are lost: new nodes can go on from the checkpoint
    if finished >= members:
        return "success"
    return "failed" if finished + lost >= members else None
