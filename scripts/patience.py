"""How long the demo and the tests wait for a job. A slow machine takes longer, so the time counts from its progress."""

from __future__ import annotations

import time
from collections.abc import Callable

LONGEST_FACTOR = 5
"""No wait lasts longer than so many times its patience. A job that restarts for ever would always seem to progress."""


class Wait:
    """One wait for a job, which begins now.

    Args:
        patience: The seconds that may pass without progress.
        find_progress: Returns the time of the job's last progress; None if it has made none. It may be slow, because
            it is called only when the patience seems to be used up.
        clock: Returns the time.
    """

    def __init__(
        self, patience: float, find_progress: Callable[[], float | None], clock: Callable[[], float] = time.monotonic
    ) -> None:
        self._patience = patience
        self._find_progress = find_progress
        self._clock = clock
        self._began_at = clock()
        self._counts_from = self._began_at

    def seconds_left(self) -> float:
        """Return how long the wait may go on without further progress; 0 if it is over."""
        now = self._clock()
        if now >= self._counts_from + self._patience:
            progress_at = self._find_progress()
            if progress_at is not None:
                self._counts_from = max(self._counts_from, progress_at)

        longest_until = self._began_at + LONGEST_FACTOR * self._patience
        deadline = min(self._counts_from + self._patience, longest_until)
        return max(deadline - now, 0.0)

    def is_over(self) -> bool:
        """Whether it is time to give up."""
        return self.seconds_left() == 0

    def describe(self) -> str:
        """Say how long the wait has lasted, for an error."""
        now = self._clock()
        return f"{now - self._began_at:.0f} s (the last {now - self._counts_from:.0f} s without progress)"
