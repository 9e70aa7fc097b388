"""Writes the history of a run: its rounds, its losses, how it ended, or why no round formed."""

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

REVIEW_ROUNDS = 4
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
        self._has_led = False
        """This node led the run when it last said what it waits for."""
        self._witness, self._witness_lock = Witness(), threading.Lock()
        self._last_sign = b""
        self._kept_at = 0.0
        self._events: Queue[Event | None] = Queue()  # CPython's SimpleQueue.get() can miss its timeout for good
        self._first_entry = threading.Lock()
        self._closing = threading.Event()
        self._writer = threading.Thread(target=self._write, name="rdzv-history", daemon=True)

    def __call__(self, event: Event) -> None:
        """Take an event."""
        if isinstance(event, RoundAwaited):
            self._has_led = bool(event.present)  # only the leader knows them
        with self._witness_lock:
            self._witness.hear(event, time.monotonic())
        if isinstance(event, NodeLeft):
            event = self._testify(f"all nodes have left (one said: {event.reason})", leaves=event.kind) or event
        if type(event) in KINDS and _is_author(event, has_led=self._has_led):
            self._events.put(event)
            if self._first_entry.acquire(blocking=False):  # events come from several threads
                self._writer.start()

    def _write(self) -> None:
        while True:
            try:
                event = self._events.get(timeout=max(0.0, min(self._ttl / 4, self._witness.due - time.monotonic())))
            except Empty:
                self._renew()
                continue
            if event is None:
                return
            self._remember(encode_event(event))
            if _calls_for_review(event):
                with suppress(RendezvousError):
                    if totals := add_up(self._backend.history()).new_totals:
                        self._remember(totals)

    def _renew(self) -> None:
        """Keep the history for longer. A witness also replaces its sign of life."""
        if sign := self._testify("this was the last sign of life of its nodes"):
            sign = replace(sign, origin=self._origin())
            with suppress(Exception):  # a bug in this optional method must not end the thread
                self._backend.replace_entry(self._last_sign, entry := encode_event(sign), self._ttl)
                self._last_sign = entry
        if time.monotonic() >= self._kept_at + self._ttl / 4:  # not every backend stores signs
            self._remember(b"")

    def _testify(self, reason: str, *, leaves: LeaveKind | None = None) -> JobStopped | None:
        with self._witness_lock:
            return self._witness.testify(reason, time.monotonic(), Clock().wall(), leaves=leaves)

    def _remember(self, entry: bytes) -> None:
        """Try again while the store is away. Readers drop an entry that has come twice."""
        self._kept_at = time.monotonic()
        for pause in RETRY_PAUSES:
            try:
                self._backend.remember(entry, self._ttl)
            except RendezvousConnectionError:
                if not self._closing.wait(pause):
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
    """An unfit node, or a job that begins in round 1 after each long pause, may be started again and again."""
    if isinstance(event, RoundDecided):
        return event.round == 1 or event.round % REVIEW_ROUNDS == 0
    return isinstance(event, JoinVetoed)


def _is_author(event: Event, *, has_led: bool) -> bool:
    """Whether this node writes the entry. Most events happen on one node only."""
    match event:
        case RoundCompleted():
            return event.rank == 0
        case ProgressResumed() | StartedOver() | TrainingChanged() | JobDiffers():
            return event.rank.bit_count() <= 1  # not every node knows: ranks 0, 1, 2, 4, ... write, readers keep one
        case RunClosed(by=by):
            return by == event.node_id
        case JoinGivenUp(error=error):  # the join of a closed run fails too, but RunClosed says why
            return has_led and error in ("RendezvousTimeoutError", "RendezvousStateError")
    return True
