"""What a member tells the leader about one round. It is part of the node's record."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass, replace

LONGEST_TEXT = 500
"""Bytes of a text in a report."""

MOST_PLACES, LONGEST_PLACE = 4, 100
"""A stall names so many places, with so many bytes each."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Place:
    """Where ``count`` stalled workers are, by their stacks. ``rank`` is the lowest of them."""

    rank: int
    count: int = 1
    where: str = ""
    """Such as ``all_reduce (train.py:88)``; empty if they gave no stack."""
    waits: bool = False
    """There they may be waiting for other workers."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Stall:
    """The workers of a node do not progress. It describes one of them."""

    rank: int
    step: int
    seconds: float
    """Since its last progress, when the node reported it."""
    state: str = ""
    """What is odd about its process, such as ``stopped by a signal``."""
    places: tuple[Place, ...] = ()
    """Where all of them are. A member adds this when it is told to restart."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Notice:
    """A node leaves soon, so all workers should save their work."""

    seconds: float
    """The time that they have. Each node counts it from when it reads this."""
    reason: str


@dataclass(frozen=True, slots=True, kw_only=True)
class Report:
    """What a member says about the round with this number."""

    round: int = 0
    unreachable: str = ""
    """Why it could not connect to rank 0."""
    attempts: int = 0
    """In how many rounds in a row it could not."""
    failure: str = ""
    """Why its workers have failed."""
    step: int | None = None
    """The furthest step of its workers; None if they do not say it."""
    lasted: float = 0.0
    """Seconds from when the round formed until its workers stalled or ended."""
    stall: Stall | None = None
    pace: float = 0.0
    """The usual seconds of its own work in a step."""
    notice: Notice | None = None
    """This node leaves."""
    saved: bool = False
    """Its workers have saved their work after a notice."""
    silent: bool = False
    """Its workers have not begun to report their progress, so it cannot know of a stall."""
    advanced: bool = False
    """Its workers have got further, whatever ``step`` says: they resumed at another step, or counted anew."""


NO_REPORT = Report()


def merged(places: Iterable[Place]) -> list[Place]:
    """Add up the workers at each place. Those that do not wait come first, and then the smaller groups."""
    groups: dict[tuple[str, bool], Place] = {}
    for place in places:
        key = place.where, place.waits
        old = groups.get(key)
        groups[key] = replace(old, rank=min(old.rank, place.rank), count=old.count + place.count) if old else place
    return sorted(groups.values(), key=lambda place: (place.waits, place.count, place.rank))


def shortened(text: str, size: int) -> str:
    """Cut a printable text to so many bytes of JSON."""
    while (excess := len(text.encode()) + text.count('"') + text.count("\\") - size) > 0:
        text = text[: -max(1, excess // 4)]
    return text
