"""Reads runs for all pages together."""

from __future__ import annotations

import threading
from collections.abc import Callable
from contextlib import suppress
from time import monotonic
from typing import Any, TypeVar

from rdzv_core.backend import CoordinationBackend
from rdzv_core.errors import RendezvousError
from rdzv_core.events import Event
from rdzv_core.runs import Overview, look, open_run, read_history

FRESH = 1.0
"""Seconds in which nothing is read again."""

ENDED_FRESH = 30.0
"""The same for runs of which only the history is left: a store may have thousands."""

T = TypeVar("T")
Listed = tuple[Overview, tuple[Event, ...]]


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

    def overview(self, run: str) -> Overview:
        """What a run is doing."""
        return self._read(run, look)

    def history(self, run: str) -> tuple[Event, ...]:
        """The events of a run, oldest first."""
        return self._read(run, _history)

    def everything(self) -> dict[str, Listed]:
        """All runs with their histories; those that have ended come last. One damaged run hides no other."""
        found = {run: self._read_listed(run, _present) for run in self.runs()}
        ended = [run for run in self._read("rdzv", _remembered_runs) if run not in found]
        return found | {run: self._read_listed(run, _ended) for run in ended}

    def _read_listed(self, run: str, read: Callable[[CoordinationBackend], Listed]) -> Listed:
        try:
            return self._read(run, read)
        except ValueError as error:
            if isinstance(self._ask("rdzv", _runs), ValueError):
                raise  # the store is away
            return Overview(state="unreadable", sentence=str(error), nodes=()), ()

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


def _present(backend: CoordinationBackend) -> Listed:
    seen = look(backend)
    with suppress(RendezvousError):  # the present is worth showing without the past
        return seen, _history(backend)
    return seen, ()


def _ended(backend: CoordinationBackend) -> Listed:
    return look(backend), _history(backend)


def _history(backend: CoordinationBackend) -> tuple[Event, ...]:
    return tuple(read_history(backend))
