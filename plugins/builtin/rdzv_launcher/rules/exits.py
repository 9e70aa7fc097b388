"""When a worker has failed although it lives: after an exception, NCCL's clean-up waits for the peers.

An error file alone proves nothing: the program may have caught the exception, or its child may have written the file.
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
    """Whether such a worker has failed. One that saves has not, so far.

    A busy one may compress a checkpoint, or spin in CUDA. So that counts only for ``exit_timeout``.
    """
    if not may_hang_at_exit(signs):
        return False
    saved = max(signs.raised, signs.last(SAVE))
    worked = max(saved, min(signs.computed, saved + exit_timeout))
    return now >= min(worked, signs.raised + max(LONGEST_SAVE, exit_timeout)) + EXIT_SECONDS
