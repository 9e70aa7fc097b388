"""When a worker has failed although it lives: after an exception, NCCL's clean-up waits for the peers.

An error file alone proves nothing: the program may have caught the exception, or its child may have written the file.
"""

from __future__ import annotations

from rdzv_launcher.rules.signs import NEVER, SAVE_SIGNS, WorkerSigns
from rdzv_launcher.rules.supervise import LONGEST_SAVE

IDLE_EXIT_SECONDS = 3.0
"""A worker that has printed an uncaught exception, and is then idle for so many seconds, has failed."""


def may_hang_at_exit(signs: WorkerSigns) -> bool:
    """Whether a worker has printed an uncaught exception, and still lives."""
    return signs.lingers_after_raise_since > NEVER


def hangs_at_exit(signs: WorkerSigns, now: float, exit_timeout: float) -> bool:
    """Whether a worker that lives on after an uncaught exception has failed: it is idle, or has used up its time."""
    if not may_hang_at_exit(signs):
        return False

    # A worker that uses the CPU may compress a checkpoint, or may only spin in CUDA. So CPU time counts as work only
    # within exit_timeout after the worker's exception or its last save.
    raised_or_saved_at = max(signs.lingers_after_raise_since, signs.last_shown_at(SAVE_SIGNS))
    computed_at = min(signs.computed_at, raised_or_saved_at + exit_timeout)
    worked_at = max(raised_or_saved_at, computed_at)

    # Even a worker that keeps saving must not hold the job for ever.
    latest = signs.lingers_after_raise_since + max(LONGEST_SAVE, exit_timeout)
    return now >= min(worked_at, latest) + IDLE_EXIT_SECONDS
