"""The two threads that block at the store: one for the register, and one for the roster while the node leads.

The watchers pass what they see to the session. The backend ends a wait early, without a new register, if the register
is lost or the leader has stepped down. The watcher then sends a *nudge*, which makes the session ask the store at once
with a keep-alive.
"""

from __future__ import annotations

import logging
import threading
import time
from collections.abc import Callable
from functools import partial
from random import SystemRandom

from rdzv_core.backend import CoordinationBackend, Roster
from rdzv_core.errors import RendezvousError
from rdzv_core.kit.register_coordination.foreign_errors import as_our_errors
from rdzv_engine.node.base.orders import Message, Nudge, RosterSeen, StateSeen, WatchRoster
from rdzv_engine.runtime.threads import start_task, start_thread

logger = logging.getLogger("rdzv_core.dynamic")

type Task = Callable[[], None]
"""Work that may hang: opening the store of a round, or connecting to it."""

WATCH_SECONDS = 60.0
"""Seconds that a watcher blocks before it blocks again; nothing is lost in between."""

QUICK_SECONDS = 0.1
"""A wait that ends empty within so many seconds has not really blocked. If that repeats, the watcher pauses as long."""

RETRY_SECONDS = 1.0
"""The longest pause of a watcher after an error, and the shortest time between two nudges, in seconds."""


class Watchers:
    """Waits for changes in the store, and passes each to ``deliver``, which may return a task."""

    def __init__(self, backend: CoordinationBackend, deliver: Callable[[Message], Task | None]) -> None:
        self._backend = backend
        self._deliver = deliver
        self._closed = threading.Event()
        self._is_leader = threading.Event()
        self._has_roster_thread = False
        self._logged_errors: set[type[Exception]] = set()

        # The thread that watches the register holds this lock. Only that thread uses the attributes below.
        self._watching = threading.Lock()
        self._token: object = None  # of the last register that was seen
        self._nudged_at = 0.0  # when the session was last told to check the store with a keep-alive (a "nudge")
        self._owes_nudge = False  # a wait has ended early, and the session has not been told yet

    def watch_register(self) -> None:
        """Start a thread that watches the register, unless one does. A thread that is busy with a task does not."""
        if self._watching.acquire(blocking=False):
            try:
                start_thread("register", self._follow_register)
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
            start_thread("roster", partial(self._follow_roster, order.roster))

    def close(self) -> None:
        """Let the threads end when their calls return."""
        self._closed.set()
        self._is_leader.set()  # wakes the roster's thread

    def _follow_register(self) -> None:
        """Pass each change of the register to the session. The thread begins with ``_watching`` held."""
        while not self._closed.is_set():
            try:
                with as_our_errors(may_write=False):
                    message = self._wait_for_register()
            except Exception as error:
                self._pause_after(error)
                continue
            if message is None:
                continue
            task = self._deliver(message)
            if task is None:
                continue

            # Doing the task in this thread saves starting another. But the task may hang, so release the lock: a call
            # of watch_register() can then start a new watcher.
            self._watching.release()
            task()
            if not self._watching.acquire(blocking=False):
                return  # another thread has taken over

    def _wait_for_register(self) -> StateSeen | Nudge | None:
        """Wait up to ``WATCH_SECONDS`` for the register to change. Return a message for the session, or None.

        A wait that ends early without a change means that the register may be lost, or the leader gone. A later call
        then returns a ``Nudge``, which makes the session ask the store.
        """
        asked_at = time.monotonic()
        timeout = WATCH_SECONDS

        # Each nudge costs the store a keep-alive, so nudges are at least RETRY_SECONDS apart. Send the nudge if it is
        # due. Otherwise keep watching, but only until it is due.
        if self._owes_nudge:
            nudge_due_at = self._nudged_at + RETRY_SECONDS
            until_nudge = nudge_due_at - asked_at
            if until_nudge <= 0:
                self._owes_nudge = False
                self._nudged_at = asked_at
                return Nudge()
            timeout = until_nudge

        seen = self._backend.wait_state(self._token, timeout)
        if seen is not None:
            data, token = seen
            self._token = token
            return StateSeen(data, token)

        waited = time.monotonic() - asked_at

        # While the register is lost, some backends end every wait at once. Pause from the second time on, or this
        # thread would spin.
        if self._owes_nudge and waited < QUICK_SECONDS:
            self._closed.wait(QUICK_SECONDS)

        has_ended_early = waited < timeout
        if has_ended_early:
            self._owes_nudge = True
        return None

    def _follow_roster(self, roster: Roster | None) -> None:
        """While this node leads, pass the whole roster to the session at each change. ``roster`` is the last known."""
        while not self._closed.is_set():
            is_leader = self._is_leader.wait(WATCH_SECONDS)
            if not is_leader:
                continue

            try:
                with as_our_errors(may_write=False):
                    roster = self._pass_on_next_roster(roster)
            except Exception as error:
                roster = None  # the next call reads all records, not only the changes
                self._pause_after(error)

    def _pass_on_next_roster(self, known: Roster | None) -> Roster | None:
        """Block once at the store, and tell the session of a change. Return the roster that is known then."""
        known_version = None if known is None else known.version
        change = self._backend.roster(known_version, WATCH_SECONDS)
        if change is None:
            return known  # nothing has changed within the timeout

        seen_at = time.monotonic()
        cpu_time_before = time.thread_time()
        roster = change.onto(known)  # the answer may hold only the records that have changed
        if self._is_leader.is_set():  # the node may have stopped leading during the call
            task = self._deliver(RosterSeen(roster, seen_at))
            if task is not None:
                start_task(task)  # in a new thread: the task may hang, and only this thread watches the roster

        # Pause for as much CPU time as this change has cost. When thousands of nodes join at once, the next read then
        # brings many changes together, and this thread uses at most half a core.
        self._closed.wait(time.thread_time() - cpu_time_before)
        return roster

    def _pause_after(self, error: Exception) -> None:
        """Wait before the next try. The session reports outages; this logs each other class of error once."""
        if self._closed.is_set():
            return  # a backend that is closed during a call may raise anything

        is_stray = not isinstance(error, RendezvousError)
        if is_stray and type(error) not in self._logged_errors:
            self._logged_errors.add(type(error))
            logger.error(
                "The backend '%s' has raised an unexpected error in a wait for changes. This node tries again. Please "
                "report it to the authors of the backend.",
                self._backend.name,
                exc_info=error,
            )

        self._closed.wait(SystemRandom().uniform(0.1, RETRY_SECONDS))
