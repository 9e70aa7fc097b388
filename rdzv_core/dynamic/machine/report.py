"""What a member tells the leader about one round. It is part of the node's record."""

from __future__ import annotations

from dataclasses import dataclass

LONGEST_TEXT = 500
"""Bytes of a text in a report."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Stall:
    """The workers of a node do not progress. It describes the one that is most likely the cause."""

    rank: int
    step: int
    seconds: float
    """Since its last progress, when the node reported it."""
    state: str = ""
    """What is odd about its process, such as ``stopped by a signal``."""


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


NO_REPORT = Report()


def shortened(text: str, size: int) -> str:
    """Cut a printable text to so many bytes of JSON."""
    while (excess := len(text.encode()) + text.count('"') + text.count("\\") - size) > 0:
        text = text[: -max(1, excess // 4)]
    return text
