"""When a worker has failed although it lives: after an exception, NCCL's clean-up waits for the peers."""

from __future__ import annotations

from rdzv_launcher.rules.signs import NEVER, SAVE, Signs
from rdzv_launcher.rules.supervise import LONGEST_SAVE

EXIT_SECONDS = 3.0
"""A worker that has printed an uncaught exception, and has not ended after so many seconds, has failed."""

BLOCKED_SECONDS, FROZEN_SECONDS = 10.0, 60.0
"""An error file alone proves less: the program may have caught the exception, or its child may have written the file.
So the worker has only failed if its main thread comes to a stop soon, and then waits for one lock so long. If it
stays in another call, it gets the longer time: it may sleep before a retry, or compute."""


def may_hang_at_exit(signs: Signs) -> bool:
    """Whether a worker has had an exception, and has not gone on since."""
    return signs.raised > NEVER or (signs.recorded > NEVER and signs.woke <= signs.recorded + BLOCKED_SECONDS)


def hangs_at_exit(signs: Signs, now: float) -> bool:
    """Whether such a worker has failed. One that saves has not, so far."""
    if signs.raised > NEVER:
        return now >= min(max(signs.raised, signs.last(SAVE)), signs.raised + LONGEST_SAVE) + EXIT_SECONDS
    if not may_hang_at_exit(signs) or signs.blocked_on == "child":
        return False
    idle = now - max(signs.recorded, signs.woke, signs.stepped, signs.quiet_since(SAVE))
    return idle >= (BLOCKED_SECONDS if signs.blocked_on == "lock" else FROZEN_SECONDS)
