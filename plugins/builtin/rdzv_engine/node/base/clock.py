"""The time, as the engine gets it from its runner."""

from __future__ import annotations

from typing import Protocol


class Clock(Protocol):
    """Decisions use monotonic time only. Wall time is text for people. Times of two machines are never compared."""

    def monotonic(self) -> float:
        """Seconds from an arbitrary start; never goes back."""

    def wall(self) -> str:
        """The time of day as text."""
