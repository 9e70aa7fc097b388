"""Growing pauses between the retries of a call."""

from __future__ import annotations

from random import SystemRandom

__all__ = ["Backoff"]

_RNG = SystemRandom()  # training programs give every node the same seed


class Backoff:
    """Computes pauses that double up to a limit. The caller waits, in a way that its ``close()`` can interrupt.

    Each pause is shortened at random by up to half, so that nodes that failed together do not retry together.

    Args:
        first: The limit of the first pause, in seconds.
        longest: The limit of all pauses.
    """

    def __init__(self, first: float, longest: float) -> None:
        self._first = self._limit = min(first, longest)
        self._longest = longest

    def next(self) -> float:
        """Return the seconds to wait before the next try."""
        limit = self._limit
        self._limit = min(2 * limit, self._longest)
        return _RNG.uniform(limit / 2, limit)

    def reset(self) -> None:
        """Begin with the first pause again. Call it after a success."""
        self._limit = self._first
