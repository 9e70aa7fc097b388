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
    RELEASED = "has left without a fault"
    UNFIT = "must stay out, and should be replaced"
    TERMINATED = "has left after SIGTERM"
    TIMED_OUT = "has waited too long, and should be replaced"
    FAILED = "has failed"


BY_RESULT = {
    LauncherResult.RELEASED: 0,
    LauncherResult.UNFIT: 69,
    LauncherResult.TERMINATED: 143,
    LauncherResult.TIMED_OUT: 75,
    LauncherResult.FAILED: 1,
}
"""For launchers that leave while the job may go on. ``docs/troubleshooting.md`` has the cases."""

BY_OUTCOME = {"success": 0, "failed": 1, "no progress": 70, "closed": 71, None: 75}
"""For those that stayed. 69, 70 and 75 are ``EX_UNAVAILABLE``, ``EX_SOFTWARE`` and ``EX_TEMPFAIL`` of sysexits.h."""


def exit_status(outcome: str | None, result: LauncherResult) -> int:
    """Return the status of a launcher. ``outcome`` is that of its handler."""
    return BY_RESULT[result] if result in BY_RESULT else BY_OUTCOME.get(outcome, BY_OUTCOME[None])


def result_after(error: RendezvousError, outcome: str | None, *, is_replaced: bool) -> LauncherResult:
    """Return the result of a launcher whose join has raised this error, and that a scheduler may replace."""
    if isinstance(error, RendezvousVetoError):
        return LauncherResult.UNFIT
    if outcome is not None and isinstance(error, RendezvousClosedError | RendezvousGracefulExitError):
        return LauncherResult.STAYED
    is_away = isinstance(error, RendezvousConnectionError) and not error.permanent
    if is_replaced and (is_away or isinstance(error, RendezvousTimeoutError)):
        return LauncherResult.TIMED_OUT
    return LauncherResult.RELEASED if isinstance(error, RendezvousGracefulExitError) else LauncherResult.FAILED
