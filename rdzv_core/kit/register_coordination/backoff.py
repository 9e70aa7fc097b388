"""Pauses after a compare-and-set conflict, and between two polls."""

from __future__ import annotations

import random

FIRST_WINDOW = 8
"""The first window, in round trips: two writers seldom collide again, and do not wait long."""
GROWTH = 3
"""Factor for each further loss. In a model, 128 nodes that start together need 5.1, 4.4, 4.1 and 4.3 writes each with
factors of 2, 3, 4 and 5; larger ones cost time when there are few nodes."""
LONGEST_WINDOW = 2.0
"""Seconds."""
_SHORTEST_WINDOW = 0.01
"""Seconds."""
POLL_INTERVAL = 0.5
"""Seconds between two polls at most, by default; the contract allows one second to notice a change."""


class Backoff:
    """Random pauses within a window. It grows with each conflict, and shrinks after a successful write.

    The window is a multiple of the measured round trip. It is kept between operations, since a busy store stays busy.
    """

    def __init__(self, rng: random.Random) -> None:
        self._rng = rng
        self._round_trip = 0.0  # a moving average, in seconds; 0 before the first
        self._window = 0.0  # in round trips

    @property
    def round_trip(self) -> float:
        """The seconds that a write has taken of late; 0 before the first."""
        return self._round_trip

    def note_round_trip(self, seconds: float) -> None:
        """Record the time of a round trip, in seconds."""
        if self._round_trip == 0.0:
            self._round_trip = seconds
        else:
            self._round_trip = 0.8 * self._round_trip + 0.2 * seconds

    def note_success(self) -> None:
        """Record a successful write."""
        self._window = self._window / GROWTH if self._window > FIRST_WINDOW else 0.0

    def short_pause(self) -> float:
        """Return the seconds to wait for a writer that goes before the others. It only keeps two such apart."""
        return self._rng.uniform(0.0, max(self._round_trip, _SHORTEST_WINDOW))

    def next_pause(self) -> float:
        """Record a conflict. Return the seconds to wait."""
        longest_window = LONGEST_WINDOW / max(self._round_trip, 1e-6)
        grown_window = max(self._window * GROWTH, FIRST_WINDOW)
        self._window = min(grown_window, longest_window)
        return self._rng.uniform(0.0, self._window * self._round_trip)


class Pace:
    """The pauses between the polls of one wait. They begin at a tenth of ``longest`` seconds, and grow to it."""

    def __init__(self, rng: random.Random, longest: float) -> None:
        self._rng = rng
        self._longest = longest
        self._step = longest / 10

    def next(self) -> float:
        """Return the seconds until the next poll."""
        step = self._step
        self._step = min(step * 1.5, self._longest)
        return step * self._rng.uniform(0.6, 1.0)
