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


class LauncherResult(Enum):
    """What has become of one launcher."""

    STAYED = "has finished, or was stopped or not needed"
    """It has not left the job early, so it exits with the status of the job's outcome."""
    RELEASED = "was not needed"
    """A handler with its own protocol says so, and does not tell the job's outcome."""
    UNFIT = "must stay out, and should be replaced"
    """It was drained, has given notice, or has failed a health check."""
    TERMINATED = "has left after SIGTERM"
    TIMED_OUT = "has waited too long, and should be replaced"
    FAILED = "has failed"


STATUS_BY_RESULT = {
    LauncherResult.RELEASED: 0,
    LauncherResult.UNFIT: 69,
    LauncherResult.TERMINATED: 143,
    LauncherResult.TIMED_OUT: 75,
    LauncherResult.FAILED: 1,
}
"""For launchers that leave while the job may go on. ``docs/troubleshooting.md`` has the cases."""

STATUS_BY_OUTCOME = {"success": 0, "failed": 1, "no progress": 70, "closed": 71, None: 75}
"""For those that stayed. 69, 70 and 75 are ``EX_UNAVAILABLE``, ``EX_SOFTWARE`` and ``EX_TEMPFAIL`` of sysexits.h."""


def exit_status(outcome: str | None, result: LauncherResult) -> int:
    """Return the status of a launcher. ``outcome`` is that of its handler."""
    if result in STATUS_BY_RESULT:
        return STATUS_BY_RESULT[result]
    return STATUS_BY_OUTCOME.get(outcome, STATUS_BY_OUTCOME[None])


def result_after(error: RendezvousError, outcome: str | None, *, is_replaced: bool) -> LauncherResult:
    """Return what has become of a launcher whose join has raised this error. Its exit status depends on that.

    Args:
        error: What the join has raised.
        outcome: How the job has ended; None if it has not.
        is_replaced: The option ``fail_when_drained``. With it, the user says that a scheduler replaces a launcher
            that leaves, and takes the status 1 for a failure of the job.
    """
    # A health check, a drain or a notice keeps this node out. That is never status 0, which means a finished job.
    if isinstance(error, RendezvousVetoError):
        return LauncherResult.UNFIT

    # The job has ended while this node waited to join it. The node then exits with the same status as the members.
    if outcome is not None and isinstance(error, RendezvousClosedError | RendezvousGracefulExitError):
        return LauncherResult.STAYED

    # A replacement may succeed after a timeout or an outage, but not after a permanent error such as a wrong password.
    is_outage = isinstance(error, RendezvousConnectionError) and not error.permanent
    is_temporary = is_outage or isinstance(error, RendezvousTimeoutError)
    if is_replaced and is_temporary:
        return LauncherResult.TIMED_OUT

    # Only a handler with its own protocol releases a spare without an outcome. torch exits with 0 for that too.
    if isinstance(error, RendezvousGracefulExitError):
        return LauncherResult.RELEASED
    return LauncherResult.FAILED
