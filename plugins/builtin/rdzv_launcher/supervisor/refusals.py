"""Finds the worker that has refused to train, and says so in words."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import NamedTuple

from rdzv_launcher.log_line import LogLine
from rdzv_launcher.proc import processes
from rdzv_launcher.supervisor.error_texts import quote
from rdzv_launcher.worker.refusal import Refusal

STALE_SECONDS = 30.0
"""A refusal counts for so long after its process has ended. A wrapper that runs on longer has taken another way."""


class RefusingWorker(NamedTuple):
    """A worker that has raised ``TrainingRefused``."""

    rank: int
    quote: LogLine
    """Its whole message, as a sentence."""

    @property
    def reason(self) -> str:
        """Why the job ends, for all nodes. The backend stores this, so it lacks the message, which may name a path."""
        return f"the training was refused by rank {self.rank}; the cause is in the log of its node"


class Refusals:
    """The refusals of one round's workers. ``read`` returns the last refusal of a rank, if it has one."""

    def __init__(self, read: Callable[[int], Refusal | None]) -> None:
        self._read = read
        self._alive_at_by_refusal: dict[Refusal, float] = {}

    def find(self, ranks: Iterable[int], now: float) -> RefusingWorker | None:
        """Return the lowest of these ranks whose refusal is not stale. Call this at each look at the workers."""
        for rank in sorted(ranks):
            refusal = self._read(rank)
            if refusal is not None and not self._is_stale(refusal, now):
                return RefusingWorker(rank, _quote(rank, refusal))
        return None

    def _is_stale(self, refusal: Refusal, now: float) -> bool:
        alive_at = self._alive_at_by_refusal.get(refusal, refusal.at)
        if now > alive_at + STALE_SECONDS:
            return True

        if processes.is_alive(refusal.pid):  # it may take minutes to exit, as while it uploads its logs
            self._alive_at_by_refusal[refusal] = now
        return False


def _quote(rank: int, refusal: Refusal) -> LogLine:
    if refusal.has_own_hook:  # it may be there to keep messages out of the log
        return LogLine(f"Rank {rank} has its own sys.excepthook, so its cause is not quoted here.")
    if not refusal.message.strip():
        return LogLine(f"Rank {rank} gives no reason.")
    return quote(f"Rank {rank} says", refusal.message, longest=len(refusal.message))
