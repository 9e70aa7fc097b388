"""Writes the history of a run: its rounds, its losses, how it ended, or why no round formed."""

from __future__ import annotations

import json
import threading
from contextlib import suppress
from queue import Empty, Queue

from rdzv_core.backend import CoordinationBackend
from rdzv_core.errors import RendezvousError
from rdzv_core.events import (
    Event,
    HostDrained,
    JoinGivenUp,
    JoinVetoed,
    MembersLost,
    NodeFailed,
    NodeSlow,
    NodesWaiting,
    NoticeGiven,
    ProgressResumed,
    RoundAwaited,
    RoundCompleted,
    RoundDecided,
    RoundStalled,
    RunClosed,
    StartedOver,
    TrainingChanged,
)

KINDS: tuple[type[Event], ...] = (
    HostDrained,
    JoinGivenUp,
    JoinVetoed,
    MembersLost,
    NodeFailed,
    NodeSlow,
    NodesWaiting,
    NoticeGiven,
    ProgressResumed,
    RoundCompleted,
    RoundDecided,
    RoundStalled,
    RunClosed,
    StartedOver,
    TrainingChanged,
)
"""The events that a history consists of."""

CLOSE_SECONDS = 2.0
"""Seconds to write what is left at the end."""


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
            entry = b""
            with suppress(Empty):
                event = self._events.get(timeout=self._ttl / 4)
                if event is None:
                    return
                entry = json.dumps(event.to_dict()).encode()
            with suppress(RendezvousError):
                self._backend.remember(entry, self._ttl)

    def close(self) -> None:
        """Write what is left, unless that takes too long."""
        if self._writer.ident:
            self._events.put(None)
            self._writer.join(CLOSE_SECONDS)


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
