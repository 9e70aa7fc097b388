"""The two threads that block at the store: one for the register, and one for the roster while the node leads."""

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
        self._leads = threading.Event()
        self._has_led = False
        self._watching = threading.Lock()  # held by the thread that watches the register; guards what follows
        self._token: object = None
        self._nudged_at = 0.0
        self._owes_nudge = False

    def watch_register(self) -> None:
        """Start a thread that watches the register, unless one does. A thread that is busy with a task does not."""
        if self._watching.acquire(blocking=False):
            try:
                _start("register", self._follow_register)
            except RuntimeError:  # the system allows no more threads; until the next try, keep-alives show changes
                self._watching.release()

    def watch_roster(self, order: WatchRoster) -> None:
        """Start or stop watching the roster."""
        if not order.on:
            self._leads.clear()
            return
        self._leads.set()
        if not self._has_led:
            self._has_led = True
            _start("roster", partial(self._follow_roster, order.roster))

    def close(self) -> None:
        """Let the threads end when their calls return."""
        self._closed.set()
        self._leads.set()

    def _follow_register(self) -> None:
        while not self._closed.is_set():
            if (news := self._wait_for_news()) and (task := self._deliver(news)):
                self._watching.release()
                task()
                if not self._watching.acquire(blocking=False):
                    return  # another thread has taken over

    def _wait_for_news(self) -> StateSeen | Nudge | None:
        asked_at = time.monotonic()
        timeout = self._nudged_at + RETRY_SECONDS - asked_at if self._owes_nudge else WATCH_SECONDS
        if timeout <= 0:
            self._owes_nudge, self._nudged_at = False, asked_at
            return Nudge()
        try:
            seen = self._backend.wait_state(self._token, timeout)
        except RendezvousError:
            self._pause_after_error()
            return None
        if seen is not None:
            self._token = seen[1]
            return StateSeen(*seen)
        waited = time.monotonic() - asked_at
        if self._owes_nudge and waited < QUICK_SECONDS:
            self._closed.wait(QUICK_SECONDS)  # some backends say at each call that the register is lost
        self._owes_nudge |= waited < timeout
        return None

    def _follow_roster(self, roster: Roster | None) -> None:
        while not self._closed.is_set():
            if not self._leads.wait(WATCH_SECONDS):
                continue
            try:
                change = self._backend.roster(roster.version if roster is not None else None, WATCH_SECONDS)
            except RendezvousError:
                roster = None
                self._pause_after_error()
                continue
            if change is None:
                continue
            seen_at, began = time.monotonic(), time.thread_time()
            roster = change.onto(roster)
            if self._leads.is_set() and (task := self._deliver(RosterSeen(roster, seen_at))):
                start_task(task)
            # In a storm of joins, pause for as long as this has computed: the next read brings more at once.
            self._closed.wait(time.thread_time() - began)

    def _pause_after_error(self) -> None:
        self._closed.wait(SystemRandom().uniform(0.1, RETRY_SECONDS))


def _start(what: str, follow: Callable[[], None]) -> None:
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
