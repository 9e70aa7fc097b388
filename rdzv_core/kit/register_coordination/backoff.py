"""Pauses after a lost race, and between two polls."""

from __future__ import annotations

import random

FIRST_WINDOW = 8
"""The first range, in round trips: two writers seldom collide again, and do not wait long."""
GROWTH = 3
"""Factor for each further loss. In a model, 128 nodes that start together need 5.1, 4.4, 4.1 and 4.3 writes each with
factors of 2, 3, 4 and 5; larger ones cost time when there are few nodes."""
LONGEST_WINDOW = 2.0
"""Seconds."""
POLL_INTERVAL = 0.5
"""Seconds between two polls at most, by default; the contract allows one second to notice a change."""


class Backoff:
    """Random pauses. Their range grows with each lost race, and shrinks after a successful write.

    The range is a multiple of the measured round trip. It is kept between operations, since a busy store stays busy.
    """

    def __init__(self, chance: random.Random) -> None:
        self._chance = chance
        self._trip = 0.0
        self._trips = 0.0

    def took(self, seconds: float) -> None:
        """Record the time of a round trip, in seconds."""
        self._trip = seconds if self._trip == 0.0 else 0.8 * self._trip + 0.2 * seconds

    def won(self) -> None:
        """Record a successful write."""
        self._trips = self._trips / GROWTH if self._trips > FIRST_WINDOW else 0.0

    def lost(self) -> float:
        """Record a lost race. Return the seconds to wait."""
        longest = LONGEST_WINDOW / max(self._trip, 1e-6)
        self._trips = min(max(self._trips * GROWTH, FIRST_WINDOW), longest)
        return self._chance.uniform(0.0, self._trips * self._trip)


class Pace:
    """The pauses between the polls of one wait. They begin at a tenth of ``longest`` seconds, and grow to it."""

    def __init__(self, chance: random.Random, longest: float) -> None:
        self._chance = chance
        self._longest = longest
        self._step = longest / 10

    def next(self) -> float:
        """Return the seconds until the next poll."""
        step = self._step
        self._step = min(step * 1.5, self._longest)
        return step * self._chance.uniform(0.6, 1.0)
