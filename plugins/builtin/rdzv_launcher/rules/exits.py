"""When a worker has failed although it lives: after an exception, NCCL's clean-up waits for the peers.

An error file alone proves nothing: the program may have caught the exception, or its child may have written the file.
The *signs* of a worker are the times at which it last did each thing, such as raising, computing or saving.
"""

from __future__ import annotations

from rdzv_launcher.rules.signs import NEVER, SAVE, Signs
from rdzv_launcher.rules.supervise import LONGEST_SAVE

EXIT_SECONDS = 3.0
"""A worker that has printed an uncaught exception, and is then idle for so many seconds, has failed."""


def may_hang_at_exit(signs: Signs) -> bool:
    """Whether a worker has printed an uncaught exception, and still lives."""
    return signs.raised > NEVER


def hangs_at_exit(signs: Signs, now: float, exit_timeout: float) -> bool:
    """Whether such a worker has failed: it has been idle for a while, or has used up its time."""
    if not may_hang_at_exit(signs):
        return False

    # A busy worker may compress a checkpoint, or only spin in CUDA. So CPU time counts only for exit_timeout after
    # its exception or its last save.
    saved_at = max(signs.raised, signs.last(SAVE))
    computed_at = min(signs.computed, saved_at + exit_timeout)
    worked_at = max(saved_at, computed_at)

    # Even a worker that keeps saving must not hold the job for ever.
    latest = signs.raised + max(LONGEST_SAVE, exit_timeout)
    return now >= min(worked_at, latest) + EXIT_SECONDS
