"""Measures what a restart costs, on the clock of one node."""

from __future__ import annotations

from collections.abc import Iterable

from rdzv_core.events import Event, RankAssigned
from rdzv_core.worker.board import Slot


class Downtime:
    """The time from the last progress before a restart to the first after it, however many rounds are between."""

    def __init__(self) -> None:
        self._since: float | None = None
        self._round = 0

    def note(self, event: Event) -> None:
        """Take an event of this node. If it has missed a round, the job may have progressed without it."""
        if isinstance(event, RankAssigned):
            if event.round > self._round + 1:
                self._since = None
            self._round = event.round

    def begin(self, slots: Iterable[Slot]) -> None:
        """The workers of a round are stopped, and have left these slots."""
        self._since = max((slot.at for slot in slots if slot.calls), default=self._since)

    def end(self, slots: Iterable[Slot]) -> float | None:
        """Return the seconds, once, when the new workers have progressed. It may be one check too long."""
        first = min((slot.at for slot in slots if slot.calls), default=None)
        if first is None or self._since is None:
            return None
        seconds, self._since = first - self._since, None
        return seconds
