"""Writes the history of a run: its rounds, its losses, how it ended, or why no round formed."""

from __future__ import annotations

import threading
from contextlib import suppress
from queue import Empty, Queue

from rdzv_core.backend import CoordinationBackend
from rdzv_core.errors import RendezvousConnectionError, RendezvousError
from rdzv_core.events import (
    Event,
    JoinGivenUp,
    JoinVetoed,
    ProgressResumed,
    RoundAwaited,
    RoundCompleted,
    RoundDecided,
    RunClosed,
    StartedOver,
    TrainingChanged,
)
from rdzv_engine.history.entries import KINDS, encode_event
from rdzv_engine.history.stored_totals import add_up

CLOSE_SECONDS = 2.0
"""Seconds to write what is left at the end."""

RETRY_PAUSES = (0.2, 1.0, 2.0, *[5.0] * 120)
"""Seconds between the tries to write an entry while the store is away."""

REVIEW_ROUNDS = 4
"""After so many rounds the leader checks whether new totals are due. A round of 10,000 nodes has about 20 entries."""


class History:
    """Takes the events of one node, and stores those that concern the run.

    A thread of its own makes the calls, so no round waits for them. An error loses an entry, and nothing else.

    Args:
        backend: Keeps the history.
        ttl: How long, in seconds. A node that has written an entry keeps the history for as long as it is there itself.
    """

    def __init__(self, backend: CoordinationBackend, ttl: float) -> None:
        self._backend = backend
        self._ttl = ttl
        self._has_led = False
        """This node led the run when it last said what it waits for."""
        self._events: Queue[Event | None] = Queue()  # CPython's SimpleQueue.get() can miss its timeout for good
        self._first_entry = threading.Lock()
        self._closing = threading.Event()
        self._writer = threading.Thread(target=self._write, name="rdzv-history", daemon=True)

    def __call__(self, event: Event) -> None:
        """Take an event."""
        if isinstance(event, RoundAwaited):
            self._has_led = bool(event.present)  # only the leader knows them
        if type(event) in KINDS and _is_author(event, has_led=self._has_led):
            self._events.put(event)
            if self._first_entry.acquire(blocking=False):  # events come from several threads
                self._writer.start()

    def _write(self) -> None:
        while True:
            try:
                event = self._events.get(timeout=self._ttl / 4)
            except Empty:
                self._remember(b"")
                continue
            if event is None:
                return
            self._remember(encode_event(event))
            if _calls_for_review(event):
                with suppress(RendezvousError):
                    if totals := add_up(self._backend.history()).new_totals:
                        self._remember(totals)

    def _remember(self, entry: bytes) -> None:
        """Try again while the store is away. Readers drop an entry that has come twice."""
        for pause in RETRY_PAUSES:
            try:
                self._backend.remember(entry, self._ttl)
            except RendezvousConnectionError as error:
                if not (error.permanent or self._closing.wait(pause)):
                    continue
            except RendezvousError:
                pass
            return

    def close(self) -> None:
        """Write what is left, unless that takes too long."""
        if self._writer.ident:
            self._events.put(None)
            self._closing.set()
            self._writer.join(CLOSE_SECONDS)


def _calls_for_review(event: Event) -> bool:
    """An unfit node that is started again and again fills the history without any round."""
    return isinstance(event, JoinVetoed) or (isinstance(event, RoundDecided) and event.round % REVIEW_ROUNDS == 0)


def _is_author(event: Event, *, has_led: bool) -> bool:
    """Whether this node writes the entry. Most events happen on one node only."""
    match event:
        case RoundCompleted():
            return event.rank == 0
        case ProgressResumed() | StartedOver() | TrainingChanged():
            return event.rank.bit_count() <= 1  # not every node knows: ranks 0, 1, 2, 4, ... write, readers keep one
        case RunClosed(by=by):
            return by == event.node_id
        case JoinGivenUp(error=error):  # the join of a closed run fails too, but RunClosed says why
            return has_led and error in ("RendezvousTimeoutError", "RendezvousStateError")
    return True
