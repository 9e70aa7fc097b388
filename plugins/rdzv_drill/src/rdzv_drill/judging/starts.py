"""What is known of one start of the command, and when a start is over."""

from __future__ import annotations

from dataclasses import dataclass
from enum import Enum, auto

from rdzv_drill.probe.records import Update

GRACE = 30.0
"""Seconds to wait where a step is unlikely to come: for a late rank, an unseen process, or one in the background."""


class Ending(Enum):
    """Why a start is over."""

    KILLED = auto()
    """All ranks have made their steps."""
    EXITED = auto()
    NOT_STARTED = auto()
    TIMED_OUT = auto()
    UNSEEN = auto()
    """A process uses torch without the probe."""
    RANKS_MISSING = auto()
    PROBE_FAILED = auto()


@dataclass(frozen=True, slots=True, kw_only=True)
class Start:
    """A start that is over."""

    ending: Ending
    last_step: int
    """After this step it was to be killed."""
    began: float
    updates: tuple[Update, ...]
    saves: tuple[int, ...] = ()
    """The steps after which a checkpoint was saved, in order."""
    is_probed: bool = True
    """At least one process has had the probe."""
    status: int | None = None
    error: str = ""
    """Why the command did not start, or the probe has failed."""
    output: tuple[str, ...] = ()
    is_disturbed: bool = False
    """Its log shows a cause outside the script: a port was taken, or a worker was killed."""

    def by_rank(self) -> dict[int, list[Update]]:
        """Return the updates of each rank."""
        ranks = sorted({update.rank for update in self.updates})
        return {rank: [update for update in self.updates if update.rank == rank] for rank in ranks}

    @property
    def steps(self) -> int:
        """How many steps the slowest rank has made."""
        return min((updates[-1].step for updates in self.by_rank().values()), default=0)


@dataclass(frozen=True, slots=True, kw_only=True)
class Watch:
    """One look at a start that runs."""

    world: int = 1
    ranks_at_end: int = 0
    end: int | str | None = None
    """The command's exit status, or why it did not start."""
    has_processes: bool = True
    has_trouble: bool = False
    seconds_without_step: float = 0.0
    seconds_unseen: float = 0.0
    """For so long, a process has used torch without the probe."""


def ending_of(watch: Watch, timeout: float) -> Ending | None:
    """Say why a start is over; None if it goes on."""
    is_late = watch.seconds_without_step > GRACE
    if isinstance(watch.end, str):
        return Ending.NOT_STARTED
    if watch.has_trouble:
        return Ending.PROBE_FAILED
    if watch.ranks_at_end >= watch.world:
        return Ending.KILLED
    if watch.end is not None and (watch.end != 0 or not watch.has_processes or is_late):
        return Ending.EXITED
    if watch.ranks_at_end and (is_late or watch.seconds_without_step > timeout):
        return Ending.RANKS_MISSING
    if watch.seconds_unseen > GRACE:
        return Ending.UNSEEN
    return Ending.TIMED_OUT if watch.seconds_without_step > timeout else None
