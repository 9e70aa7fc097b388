"""The two threads that block at the store: one for the register, and one for the roster while the node leads.

The *register* is the one value of a run that all nodes share. It holds the leader's latest decision, and its *token*
changes with each write. The *roster* has the live records of a run: the values that the nodes write about themselves.

The watchers pass what they see to the *session*, the node's state machine. A *nudge* tells it that a wait has ended
early without a new register: the register is lost, or a leader has given up its lease.
"""

from __future__ import annotations

import logging
import threading
import time
from collections.abc import Callable
from functools import partial
from random import SystemRandom
from typing import TypeAlias

from rdzv_core.backend import CoordinationBackend, Roster
from rdzv_core.errors import RendezvousError
from rdzv_engine.node.orders import Message, Nudge, RosterSeen, StateSeen, WatchRoster
from rdzv_engine.runtime.threads import start_task, start_thread

logger = logging.getLogger("rdzv_core.dynamic")

Task: TypeAlias = Callable[[], None]
"""Work that may hang: opening the store of a round, or connecting to it."""

WATCH_SECONDS = 60.0
"""Seconds that a watcher blocks before it blocks again; nothing is lost in between."""

QUICK_SECONDS = 0.1
"""Seconds; a wait that ends without news within this time is not begun again before it has passed."""

RETRY_SECONDS = 1.0
"""Seconds that a watcher pauses after an error, about; the session has its own, quicker retries."""


class Watchers:
    """Waits for changes in the store, and passes each to ``deliver``, which may return a task."""

    def __init__(self, backend: CoordinationBackend, deliver: Callable[[Message], Task | None]) -> None:
        self._backend = backend
        self._deliver = deliver
        self._closed = threading.Event()
        self._is_leader = threading.Event()
        self._has_roster_thread = False

        self._watching = threading.Lock()  # held by the thread that watches the register; guards what follows
        self._token: object = None
        self._nudged_at = 0.0
        self._owes_nudge = False

    def watch_register(self) -> None:
        """Start a thread that watches the register, unless one does. A thread that is busy with a task does not."""
        if self._watching.acquire(blocking=False):
            try:
                _start_watcher("register", self._follow_register)
            except RuntimeError:  # the system allows no more threads; until the next try, keep-alives show changes
                self._watching.release()

    def watch_roster(self, order: WatchRoster) -> None:
        """Start or stop watching the roster."""
        if not order.on:
            self._is_leader.clear()
            return

        self._is_leader.set()
        if not self._has_roster_thread:  # one thread serves all times that this node leads
            self._has_roster_thread = True
            _start_watcher("roster", partial(self._follow_roster, order.roster))

    def close(self) -> None:
        """Let the threads end when their calls return."""
        self._closed.set()
        self._is_leader.set()  # wakes the roster's thread

    def _follow_register(self) -> None:
        while not self._closed.is_set():
            message = self._wait_for_register()
            if message is None:
                continue
            task = self._deliver(message)
            if task is None:
                continue

            # Doing the task here saves a thread. It may hang, so let another thread take over the watch meanwhile.
            self._watching.release()
            task()
            if not self._watching.acquire(blocking=False):
                return  # another thread has taken over

    def _wait_for_register(self) -> StateSeen | Nudge | None:
        """Block once at the store. Return a message for the session; None if there is nothing to say yet."""
        asked_at = time.monotonic()
        timeout = WATCH_SECONDS

        # A nudge costs a keep-alive, so nudges are RETRY_SECONDS apart. Until the next is due, the watch goes on.
        if self._owes_nudge:
            timeout = self._nudged_at + RETRY_SECONDS - asked_at
        if timeout <= 0:
            self._owes_nudge = False
            self._nudged_at = asked_at
            return Nudge()

        try:
            seen = self._backend.wait_state(self._token, timeout)
        except RendezvousError:
            self._pause_after_error()
            return None
        if seen is not None:
            data, token = seen
            self._token = token
            return StateSeen(data, token)

        waited = time.monotonic() - asked_at
        if self._owes_nudge and waited < QUICK_SECONDS:
            self._closed.wait(QUICK_SECONDS)  # do not spin: some backends say at each call that the register is lost
        if waited < timeout:  # the register is lost, or the lease is free
            self._owes_nudge = True
        return None

    def _follow_roster(self, roster: Roster | None) -> None:
        while not self._closed.is_set():
            if not self._is_leader.wait(WATCH_SECONDS):
                continue

            known_version = None if roster is None else roster.version
            try:
                change = self._backend.roster(known_version, WATCH_SECONDS)
            except RendezvousError:
                roster = None  # the next call reads all records, not only the changes
                self._pause_after_error()
                continue
            if change is None:
                continue

            seen_at = time.monotonic()
            cpu_time_before = time.thread_time()
            roster = change.onto(roster)
            if self._is_leader.is_set():  # the node may have stopped leading during the call
                task = self._deliver(RosterSeen(roster, seen_at))
                if task is not None:
                    start_task(task)  # it may hang, and no other thread would watch the roster

            # In a storm of joins, pause for as long as this has computed: the next read brings more at once.
            self._closed.wait(time.thread_time() - cpu_time_before)

    def _pause_after_error(self) -> None:
        self._closed.wait(SystemRandom().uniform(0.1, RETRY_SECONDS))


def _start_watcher(what: str, follow: Callable[[], None]) -> None:
    """Run ``follow`` in a new thread, and log the error that ends it."""

    def watch() -> None:
        try:
            follow()
        except Exception:
            logger.exception(
                "The watcher of the %s stopped with an internal error. From now on this node sees changes only at its "
                "keep-alives. Please report it.",
                what,
            )

    start_thread(what, watch)
