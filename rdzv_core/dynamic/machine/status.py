"""The exit status of a launcher. It follows from the outcome of the job and the launcher's own part in it."""

from __future__ import annotations

from enum import Enum

from rdzv_core.errors import (
    RendezvousClosedError,
    RendezvousConnectionError,
    RendezvousError,
    RendezvousGracefulExitError,
    RendezvousTimeoutError,
    RendezvousVetoError,
)


class Part(Enum):
    """What has become of one launcher."""

    STAYED = "finished, or was stopped or not needed"
    EXCUSED = "was drained by hand or for being slow, or left after `notice_command`"
    UNFIT = (
        "was refused by a hook, was drained for its failures, or has a process that outlives SIGKILL; with "
        "`fail_when_drained`, also after any other drain and after `notice_command`"
    )
    TERMINATED = "got SIGTERM with `leave_notice` or `fail_when_drained`"
    STRANDED = "has `fail_when_drained`, and has waited too long for a round or for the store"
    FAILED = "has failed: its workers with no restart left, or its rendezvous; or a signal stopped its workers"


BY_PART = {Part.EXCUSED: 0, Part.UNFIT: 69, Part.TERMINATED: 143, Part.STRANDED: 75, Part.FAILED: 1}
"""For launchers that leave while the job may go on."""

BY_OUTCOME = {
    "success": (0, "has succeeded"),
    "failed": (1, "has failed"),
    "no progress": (70, "got no further (`max_rounds_without_progress`)"),
    "closed": (71, "was closed by hand"),
    None: (75, "has no known outcome, as after `finish_timeout` or without its store"),
}
"""For those that stayed. 69, 70 and 75 are ``EX_UNAVAILABLE``, ``EX_SOFTWARE`` and ``EX_TEMPFAIL`` of sysexits.h."""


def exit_status(outcome: str | None, part: Part) -> int:
    """Return the status of a launcher. ``outcome`` is that of its handler."""
    return BY_PART[part] if part in BY_PART else BY_OUTCOME.get(outcome, BY_OUTCOME[None])[0]


def part_after(error: RendezvousError, outcome: str | None, *, is_replaced: bool) -> Part:
    """Return the part of a launcher whose join has raised this error, and that a scheduler may replace."""
    if isinstance(error, RendezvousVetoError):
        return Part.UNFIT
    if outcome is not None and isinstance(error, RendezvousClosedError | RendezvousGracefulExitError):
        return Part.STAYED
    is_away = isinstance(error, RendezvousConnectionError) and not error.permanent
    if is_replaced and (is_away or isinstance(error, RendezvousTimeoutError)):
        return Part.STRANDED
    return Part.EXCUSED if isinstance(error, RendezvousGracefulExitError) else Part.FAILED
