"""Reads runs for all pages together."""

from __future__ import annotations

import math
import threading
from collections.abc import Callable
from concurrent.futures import Future, wait
from contextlib import suppress
from time import monotonic, time
from typing import NamedTuple, TypeVar

from rdzv_core.backend import CoordinationBackend
from rdzv_core.errors import RendezvousError
from rdzv_core.events import Event, RoundCompleted
from rdzv_core.kit.dialling import in_thread
from rdzv_core.runs import Account, Overview, look, open_run, read_account, read_events

FRESH = 1.0
"""Seconds in which nothing is read again."""

PATIENCE = 0.5
"""Seconds for which the list of all runs waits for the store. Then it answers from what is known."""

UNWATCHED = 300.0
"""Seconds between two listings in which a whole job may have come and gone under the id of an ended run."""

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

    @property
    def recency(self) -> tuple[bool, str]:
        """The order of ``rdzv list``, reversed."""
        return self.seen.alive > 0, self.seen.since or (self.account and self.account.began) or ""


class Survey(NamedTuple):
    """All runs, as far as they are known. Of its events, each has only the last ``RoundCompleted``."""

    runs: dict[str, Run]
    """Those that have nodes, and then the others; newest first."""
    is_complete: bool
    """False while runs may be missing or outdated."""


class _Task:
    """Work in the background that is done on demand, and never twice at a time."""

    def __init__(self, work: Callable[[], None], *, rest: float = 0.0) -> None:
        self._work, self._rest = work, rest
        self._lock, self._due = threading.Lock(), -math.inf
        self._future: Future[None] | None = None
        self.error: ValueError | None = None
        """That of the last time."""

    def start(self) -> Future[None]:
        """Begin, unless it runs or has just ended. It rests for ``rest`` times as long as it took."""
        with self._lock:
            if self._future is None or (self._future.done() and monotonic() >= self._due):
                self._future = in_thread(self._run)
            return self._future

    def _run(self) -> None:
        began = monotonic()
        try:
            self._work()
        except ValueError as error:
            self.error, self._due = error, monotonic() + FRESH
        else:
            self.error, self._due = None, began + max(FRESH, (1 + self._rest) * (monotonic() - began))


class Store:
    """The runs on a store. However many pages ask, each thing is read at most once a second. Thread-safe.

    All methods raise ``ValueError``, with a sentence for the user, if the store cannot be read.
    """

    def __init__(self, endpoint: str | None, backend: str | None) -> None:
        self._endpoint = endpoint
        self._backend = backend
        self._lock = threading.Lock()
        self._answers: dict[str, tuple[float, Run | ValueError]] = {}
        self._listed: dict[str, bool] = {}
        """Whether each run has ended, so that only its history is left."""
        self._listed_at = -math.inf
        self._known: dict[str, Run] = {}
        self._settled: set[str] = set()
        """The runs that were read after they had ended. They are not read again."""
        self._listing = _Task(self._list, rest=2)
        self._readers = _Task(self._read_live), _Task(self._read_ended)

    def run(self, run: str) -> Run:
        """What a run is doing, and what has happened to it."""
        with self._lock:
            self._answers = {name: kept for name, kept in self._answers.items() if monotonic() < kept[0]}
            if run not in self._answers:
                try:
                    found: Run | ValueError = self._ask(run, read_run)
                except ValueError as error:
                    found = error
                self._answers[run] = monotonic() + FRESH, found
            found = self._answers[run][1]
        if isinstance(found, ValueError):
            raise found.with_traceback(None)
        return found

    def survey(self) -> Survey:
        """All runs that are known within ``PATIENCE``. The reading goes on in the background."""
        wait([self._listing.start()], PATIENCE / 2)
        if error := self._listing.error:
            raise error.with_traceback(None)
        is_reading = wait([reader.start() for reader in self._readers], PATIENCE / 2).not_done
        is_recent, listed, known = monotonic() < self._listed_at + UNWATCHED, self._listed, self._known.copy()
        has_all = known.keys() >= listed.keys() and not any(reader.error for reader in self._readers)
        # The history of an unknown run holds only the notes of its namesakes.
        shown = [run for run in listed if run in known and not (listed[run] and known[run].seen.state == "unknown")]
        shown.sort(key=lambda run: known[run].recency, reverse=True)
        return Survey({run: known[run] for run in shown}, is_recent and has_all and not is_reading)

    def _list(self) -> None:
        live, remembered = self._ask("rdzv", lambda backend: (backend.runs(), backend.remembered_runs()))
        listed = dict.fromkeys(remembered or (), True) | dict.fromkeys(live or (), False)
        was_watched = monotonic() < self._listed_at + UNWATCHED
        self._settled &= {run for run, has_ended in listed.items() if has_ended and was_watched}
        for run in self._known.copy().keys() - listed.keys():
            del self._known[run]
        self._listed, self._listed_at = listed, monotonic()
        for reader in self._readers:
            reader.start()

    def _read_live(self) -> None:
        for run in [run for run, has_ended in self._listed.items() if not has_ended]:
            self._read_listed(run)

    def _read_ended(self) -> None:
        for run in [run for run, has_ended in self._listed.items() if has_ended and run not in self._settled]:
            if self._read_listed(run):
                self._settled.add(run)

    def _read_listed(self, run: str) -> bool:
        """Return whether the store has sent its history. One damaged run hides no other."""

        try:
            found = self._ask(run, read_run)
        except ValueError as error:
            self._ask("rdzv", lambda backend: backend.count())  # raises if the store is away
            self._known[run] = Run(Overview(state="unreadable", sentence=str(error), nodes=()))
            return False
        self._known[run] = found._replace(events=tuple(e for e in found.events if isinstance(e, RoundCompleted))[-1:])
        return found.seen.state == "unreadable" or (bool(found.events) and found.seen.state != "unknown")

    def _ask(self, run: str, read: Callable[[CoordinationBackend], T]) -> T:
        try:
            with open_run(self._endpoint, run, self._backend) as handler:
                return read(handler.backend)
        except RendezvousError as error:
            raise ValueError(str(error)) from None


def read_run(backend: CoordinationBackend) -> Run:
    """Read the present and the past of a run."""
    run = Run(look(backend))
    with suppress(RendezvousError):  # the present is worth showing without the past
        entries = backend.history()
        return Run(run.seen, tuple(read_events(entries, has_nodes=run.seen.alive > 0)), read_account(entries, run.now))
    return run
