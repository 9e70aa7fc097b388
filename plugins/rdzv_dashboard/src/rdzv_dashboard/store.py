"""Reads runs for all pages together."""

from __future__ import annotations

import threading
from collections.abc import Callable
from contextlib import suppress
from time import monotonic, time
from typing import Any, NamedTuple, TypeVar

from rdzv_core.backend import CoordinationBackend
from rdzv_core.errors import RendezvousError
from rdzv_core.events import Event
from rdzv_core.runs import Account, Overview, look, open_run, read_account, read_events

FRESH = 1.0
"""Seconds in which nothing is read again."""

ENDED_FRESH = 30.0
"""The same for runs of which only the history is left: a store may have thousands."""

T = TypeVar("T")


class Run(NamedTuple):
    """All that is shown of one run."""

    seen: Overview
    events: tuple[Event, ...] = ()
    """Oldest first."""
    account: Account | None = None

    @property
    def now(self) -> float | None:
        """Where its timeline ends; None if it has no nodes any more."""
        return time() if self.seen.alive else None


class Store:
    """The runs on a store. However many pages ask, each thing is read once a second. Thread-safe.

    All methods raise ``ValueError``, with a sentence for the user, if the store cannot be read.
    """

    def __init__(self, endpoint: str | None, backend: str | None) -> None:
        self._endpoint = endpoint
        self._backend = backend
        self._lock = threading.Lock()
        self._answers: dict[tuple[str, Callable[[CoordinationBackend], Any]], tuple[float, Any]] = {}

    def runs(self) -> tuple[str, ...]:
        """The ids of all runs; none if the backend cannot list them."""
        return self._read("rdzv", _runs)

    def run(self, run: str) -> Run:
        """What a run is doing, and what has happened to it."""
        return self._read(run, read_run)

    def everything(self) -> dict[str, Run]:
        """All runs with their histories; those that have ended come last. One damaged run hides no other."""
        found = {run: self._read_listed(run, read_run) for run in self.runs()}
        ended = [run for run in self._read("rdzv", _remembered_runs) if run not in found]
        return found | {run: self._read_listed(run, _ended) for run in ended}

    def _read_listed(self, run: str, read: Callable[[CoordinationBackend], Run]) -> Run:
        try:
            return self._read(run, read)
        except ValueError as error:
            if isinstance(self._ask("rdzv", _runs), ValueError):
                raise  # the store is away
            return Run(Overview(state="unreadable", sentence=str(error), nodes=()))

    def _read(self, run: str, read: Callable[[CoordinationBackend], T]) -> T:
        with self._lock:
            now = monotonic()
            if (run, read) not in self._answers or now >= self._answers[run, read][0]:
                self._answers = {key: kept for key, kept in self._answers.items() if now < kept[0]}
                answer = self._ask(run, read)
                is_settled = read is _ended and not isinstance(answer, ValueError)
                self._answers[run, read] = monotonic() + (ENDED_FRESH if is_settled else FRESH), answer
            found: T | ValueError = self._answers[run, read][1]
        if isinstance(found, ValueError):
            raise found.with_traceback(None)
        return found

    def _ask(self, run: str, read: Callable[[CoordinationBackend], T]) -> T | ValueError:
        try:
            with open_run(self._endpoint, run, self._backend) as handler:
                return read(handler.backend)
        except (RendezvousError, ValueError) as error:
            return ValueError(str(error))


def _runs(backend: CoordinationBackend) -> tuple[str, ...]:
    return backend.runs() or ()


def _remembered_runs(backend: CoordinationBackend) -> tuple[str, ...]:
    return backend.remembered_runs() or ()


def read_run(backend: CoordinationBackend) -> Run:
    """Read the present and the past of a run."""
    run = Run(look(backend))
    with suppress(RendezvousError):  # the present is worth showing without the past
        entries = backend.history()
        return Run(run.seen, tuple(read_events(entries)), read_account(entries, run.now))
    return run


def _ended(backend: CoordinationBackend) -> Run:
    """The answers of this function are kept for longer."""
    return read_run(backend)
