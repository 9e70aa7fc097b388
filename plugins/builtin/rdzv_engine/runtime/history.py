"""Writes the history of a run: its rounds, its losses, how it ended, or why no round formed.

The *history* is a list of events in the backend, which outlasts the job. Two kinds of entries are special:

- A *sign of life* says that the job still ran at some time. The last one shows when a job was killed. The node that
  writes them is the *witness*: rank 0, or a leader that sees members of its round go.
- *Totals* sum up all earlier entries, because a backend keeps only the last 200.
"""

from __future__ import annotations

import threading
import time
from collections.abc import Callable
from contextlib import suppress
from dataclasses import replace
from queue import Empty, Queue

from rdzv_core.backend import CoordinationBackend
from rdzv_core.errors import RendezvousConnectionError, RendezvousError
from rdzv_core.events import (
    Event,
    JobDiffers,
    JoinGivenUp,
    JoinVetoed,
    LeaveKind,
    NodeLeft,
    ProgressResumed,
    RoundAwaited,
    RoundCompleted,
    RoundDecided,
    RunClosed,
    StartedOver,
    TrainingChanged,
)
from rdzv_engine.history.entries import KINDS, JobStopped, encode_event
from rdzv_engine.history.stored_totals import add_up
from rdzv_engine.history.witness import Witness
from rdzv_engine.runtime.clock import Clock

CLOSE_SECONDS = 2.0
"""Seconds to write what is left at the end."""

RETRY_PAUSES = (0.2, 1.0, 2.0, *[5.0] * 120)
"""Seconds between the tries to write an entry while the store is away."""

TOTALS_ROUNDS = 4
"""After so many rounds the leader checks whether new totals are due. A round of 10,000 nodes has about 20 entries."""


class History:
    """Takes the events of one node, and stores those that concern the run.

    A thread of its own makes the calls, so no round waits for them. An error loses an entry, and nothing else.

    Args:
        backend: Keeps the history.
        ttl: How long, in seconds. A node that has written an entry keeps the history for as long as it is there itself.
        origin: Returns what this node's launcher has typed.
    """

    def __init__(self, backend: CoordinationBackend, ttl: float, origin: Callable[[], str] = str) -> None:
        self._origin = origin
        self._backend = backend
        self._ttl = ttl
        self._renewal_interval = ttl / 4
        self._has_led = False
        """This node led the run when it last said what it waits for."""

        self._witness = Witness()
        self._witness_lock = threading.Lock()
        self._last_sign_of_life = b""
        self._renewed_at = 0.0

        self._events: Queue[Event | None] = Queue()  # CPython's SimpleQueue.get() can miss its timeout for good
        self._writer_started = threading.Lock()  # taken once, and never released
        self._closing = threading.Event()
        self._writer = threading.Thread(target=self._write_events, name="rdzv-history", daemon=True)

    def __call__(self, event: Event) -> None:
        """Take an event."""
        if isinstance(event, RoundAwaited):
            self._has_led = bool(event.present)  # only the leader knows which nodes are present
        with self._witness_lock:
            self._witness.hear(event, time.monotonic())

        # A witness that leaves an open run adds a last sign of life, since it may be the last node.
        if isinstance(event, NodeLeft):
            sign = self._make_sign_of_life(f"all nodes have left (one said: {event.reason})", leaves=event.kind)
            if sign is not None:
                event = sign

        if type(event) in KINDS and _is_author(event, has_led=self._has_led):
            self._events.put(event)
            if self._writer_started.acquire(blocking=False):  # events come from several threads
                self._writer.start()

    def _write_events(self) -> None:
        """Run the writer's thread, until :meth:`close`."""
        while True:
            until_sign_of_life = self._witness.due - time.monotonic()
            timeout = max(0.0, min(self._renewal_interval, until_sign_of_life))
            try:
                event = self._events.get(timeout=timeout)
            except Empty:
                self._renew()
                continue
            if event is None:  # from close()
                return

            self._store_entry(encode_event(event))
            if _may_need_totals(event):
                self._store_totals_if_due()

    def _store_totals_if_due(self) -> None:
        with suppress(RendezvousError):
            totals = add_up(self._backend.history()).new_totals
            if totals:
                self._store_entry(totals)

    def _renew(self) -> None:
        """Keep the history for longer. A witness also replaces its sign of life."""
        sign = self._make_sign_of_life("this was the last sign of life of its nodes")
        if sign is not None:
            sign = replace(sign, origin=self._origin())
            with suppress(Exception):  # a bug in the backend's optional method must not end the thread
                entry = encode_event(sign)
                self._backend.replace_entry(self._last_sign_of_life, entry, self._ttl)
                self._last_sign_of_life = entry

        # Not every backend stores signs of life. An empty entry is not added, and only renews the history.
        if time.monotonic() >= self._renewed_at + self._renewal_interval:
            self._store_entry(b"")

    def _make_sign_of_life(self, reason: str, *, leaves: LeaveKind | None = None) -> JobStopped | None:
        """Return a sign of life, and plan the next. None if this node is no witness."""
        with self._witness_lock:
            return self._witness.testify(reason, time.monotonic(), Clock().wall(), leaves=leaves)

    def _store_entry(self, entry: bytes) -> None:
        """Add an entry, and retry while the store is unreachable. Readers drop an entry that has come twice."""
        self._renewed_at = time.monotonic()
        for pause in RETRY_PAUSES:
            try:
                self._backend.remember(entry, self._ttl)
            except RendezvousConnectionError:
                is_closing = self._closing.wait(pause)
                if is_closing:
                    return  # the history must not hold up the end
            except RendezvousError:
                return  # the entry is lost, and no decision depends on it
            else:
                return

    def close(self) -> None:
        """Write what is left, unless that takes too long."""
        if self._writer.ident:  # it starts with the first entry
            self._events.put(None)
            self._closing.set()
            self._writer.join(CLOSE_SECONDS)


def _may_need_totals(event: Event) -> bool:
    """Whether to check after this event if new totals are due. That costs a read of the history."""
    if isinstance(event, RoundDecided):
        # A job that begins in round 1 after each long pause may never reach a later round.
        return event.round == 1 or event.round % TOTALS_ROUNDS == 0

    # A node that fails its checks may be started again and again, without any new round.
    return isinstance(event, JoinVetoed)


def _is_author(event: Event, *, has_led: bool) -> bool:
    """Whether this node writes the entry. Most events happen on one node only."""
    match event:
        case RoundCompleted():  # happens on all members
            return event.rank == 0
        case ProgressResumed() | StartedOver() | TrainingChanged() | JobDiffers():
            # Not every member knows of these. So ranks 0, 1, 2, 4, 8, ... write, and readers keep one entry.
            return event.rank.bit_count() <= 1
        case RunClosed(by=closed_by):
            return closed_by == event.node_id
        case JoinGivenUp(error=error):
            # The leader says why no round formed. The join of a closed run fails too, but RunClosed explains that.
            return has_led and error in ("RendezvousTimeoutError", "RendezvousStateError")
    return True
