"""A copy of some Leases that a watch keeps up to date. It has no thread: the caller that waits reads the watch.

It lists all objects, and then watches them. Each change has a higher resource version, so the copy is behind if any
other request has shown a higher version than the copy has.
"""

from __future__ import annotations

import logging
import threading
from collections.abc import Callable, Mapping
from time import monotonic, thread_time
from typing import Literal

from rdzv_core.errors import RendezvousConnectionError
from rdzv_core.kit.backoff import Backoff

from .api import ForbiddenError
from .lease import Lease
from .leases import Leases
from .watch import Watch

logger = logging.getLogger("rdzv_core.k8s")

type _State = Literal["idle", "listing", "following"]

_LAG = 2.0
"""Seconds in which a watch must deliver a change that a request has shown. Then its connection counts as lost."""
_TICK = 0.5
"""Seconds between two checks for lag and expiry, and the least time between two lists of one wait."""
_MANY_OBJECTS = 16
"""More objects change many times a second. A wait then pauses, so that it takes at most a tenth of a core."""
_PAUSE_FACTOR = 10
"""That pause is so many times as long as the check before it."""
_LONGEST_PAUSE = 8.0
"""Seconds between two watches that fail."""
_FORBIDDEN_SECONDS = 30.0
"""How long to poll before a forbidden watch is tried again."""


class Mirror:
    """The Leases that ``path`` lists. One thread at a time may wait; any thread may call the other methods."""

    def __init__(self, leases: Leases, path: str) -> None:
        self._leases = leases
        self._path = path
        self._closed = leases.api.closed
        """Set when the client is closed. ``_closed.wait()`` serves as a sleep that ends then."""
        self._lock = threading.Lock()
        self._changed = threading.Condition(self._lock)
        self._items: dict[str, Lease] = {}
        self._version = 0
        """The resource version up to which ``_items`` has all changes."""
        self._newest_version = 0
        """The highest version that a request has shown. A wait never returns a copy that is older."""
        self._lag_check = (0, 0.0)
        """A version that the watch must reach, and by when."""
        self._watch: Watch | None = None
        self._opened_at = 0.0
        self._pause = 0.0
        """Seconds from ``_opened_at`` until the next list and watch are allowed."""
        self._poll_until = 0.0
        """When a forbidden watch is tried again; 0.0 if none was ever forbidden."""
        self._backoff = Backoff(2 * _TICK, _LONGEST_PAUSE)  # without failures, the pause is one tick
        self._state: _State = "idle"
        """The copy stays up to date only in the state ``following``, in which a thread reads the watch."""

    def read(self) -> Mapping[str, Lease]:
        """Ask the server for the objects."""
        items, version = self._leases.find(self._path)
        with self._lock:
            if version > self._version:  # the watch may be ahead of this list
                self._items = dict(items)
                self._version = version
        self.saw(max(items.values(), key=lambda lease: lease.version, default=None))
        return items

    def saw(self, lease: Lease | None) -> Lease | None:
        """Note one of the objects that a request has shown, and return it."""
        with self._lock:
            self._newest_version = max(self._newest_version, lease.version if lease else 0)
        return lease

    def last_seen(self, name: str) -> Lease | None:
        """Return an object as it was last listed or watched."""
        return self._items.get(name)

    def watched(self, name: str, patience: float) -> Lease | None:
        """Return an object without a request. Return None if no thread reads the watch, or if the copy is behind.

        Wait for a list that is under way, and then up to ``patience`` seconds for the object to exist.
        """
        with self._lock:
            self._changed.wait_for(lambda: self._state != "listing", _TICK)
            self._changed.wait_for(lambda: self._state != "following" or name in self._items, patience)
            is_up_to_date = self._state == "following" and self._version >= self._newest_version
            return self._items.get(name) if is_up_to_date else None

    def wait(self, is_news: Callable[[Mapping[str, Lease]], bool], timeout: float) -> Mapping[str, Lease] | None:
        """Return the objects as soon as ``is_news`` accepts them; None after ``timeout`` seconds, or when closed."""
        try:
            return self._wait(is_news, timeout)
        except RendezvousConnectionError:
            if self._closed.is_set():  # closing the client breaks a request that is under way
                return None
            raise
        finally:
            self._set_state("idle")

    def close(self) -> None:
        """End the watch, and so wake the thread that waits."""
        if watch := self._watch:
            watch.close()

    def _wait(self, is_news: Callable[[Mapping[str, Lease]], bool], timeout: float) -> Mapping[str, Lease] | None:
        end = monotonic() + timeout
        read_timeout = 0.0  # the first pass must not block: the copy may have news already
        while not self._closed.is_set():
            if self._watch is not None and self._watch.is_open:
                self._apply_changes(self._watch, read_timeout)
            else:
                self._open_after_pause(end)

            # With many objects, measure what the check below costs, to pause accordingly.
            has_many_objects = len(self._items) > _MANY_OBJECTS
            cpu_time_before = thread_time() if has_many_objects else 0.0
            with self._lock:
                items = dict(self._items)
                is_up_to_date = self._version >= self._newest_version
            if is_up_to_date and is_news(items):
                return items

            self._drop_watch_if_unusable(items)
            if monotonic() >= end:
                break
            self._set_state("following" if self._watch and self._watch.is_open else "idle")

            # Many objects change all the time. Pause after each check, or this loop would occupy a core.
            if has_many_objects:
                cpu_seconds = thread_time() - cpu_time_before
                self._closed.wait(min(_TICK, _PAUSE_FACTOR * cpu_seconds))
            read_timeout = min(_TICK, end - monotonic())
        return None

    def _drop_watch_if_unusable(self, items: Mapping[str, Lease]) -> None:
        """Drop a watch that has ended, or may have stopped delivering. The next step of the wait then lists again."""
        watch = self._watch
        if watch is None:
            return

        # If a Lease seems expired, its node may have stopped, or the watch may have lost its renewals. Only a new list
        # can tell.
        is_lagging = self._check_lag(watch)
        if is_lagging or _has_expired_lease(items):
            watch.close()

        if not watch.is_open:
            if not watch.has_failed:  # only a watch that broke soon after its start makes the pauses grow
                self._end_backoff()
            self._watch = None

    def _set_state(self, state: _State) -> None:
        with self._lock:
            self._state = state
            self._changed.notify_all()

    def _apply_changes(self, watch: Watch, timeout: float) -> None:
        for change in watch.read(timeout):
            with self._lock:
                if change.object.metadata.resource_version <= self._version:
                    continue  # a list has brought it already
                lease = self._leases.parse(change.object)
                self._items[lease.name] = lease
                self._version = lease.version
                if change.type == "DELETED":
                    del self._items[lease.name]

    def _open_after_pause(self, end_of_wait: float) -> None:
        """List the Leases and open a new watch, ``_pause`` seconds after the last attempt, or when the wait ends.

        That pause grows while watches keep failing. Do nothing if the client is closed meanwhile.
        """
        # Cut the pause short at the end of the wait, so that each wait asks the server at least once. But a very short
        # wait may still pause for one tick.
        latest = max(end_of_wait, monotonic() + _TICK)
        open_at = min(self._opened_at + self._pause, latest)
        is_closed = self._closed.wait(max(0.0, open_at - monotonic()))
        if not is_closed:
            self._open()

    def _check_lag(self, watch: Watch) -> bool:
        """Whether the watch has not delivered a known version in time. If it has, begin the check of the newest one."""
        version, deadline = self._lag_check
        if watch.version < version:
            return monotonic() > deadline
        self._lag_check = self._newest_version, monotonic() + _LAG
        return False

    def _end_backoff(self) -> None:
        self._backoff.reset()
        self._pause = _TICK

    def _open(self) -> None:
        """List the Leases, and watch them from that version on. Also set the pause before the next attempt.

        If the server forbids the watch, only list them for the next ``_FORBIDDEN_SECONDS``.
        """
        self._opened_at = monotonic()
        self._pause = self._backoff.next()
        self._lag_check = (0, 0.0)  # the new watch has no version to reach yet
        with self._lock:
            # Forget the versions: a server that was restored from a backup counts from a lower one.
            self._version = self._newest_version = 0

        self._set_state("listing")
        self.read()
        # A watch was forbidden a short while ago. Poll instead: the next list follows after one tick.
        if monotonic() < self._poll_until:
            self._end_backoff()
            return

        try:
            self._watch = Watch(self._leases.api, self._path, self._version)
        except ForbiddenError as error:
            is_first_refusal = self._poll_until == 0.0  # only a refusal sets it
            if is_first_refusal:
                text = "Run '%s' may not watch its Leases, so this node polls them, which loads the API server. %s"
                logger.warning(text, self._leases.run_id, error)
            self._poll_until = monotonic() + _FORBIDDEN_SECONDS

        if self._closed.is_set():  # another thread has closed the client, and may have missed the new watch
            self.close()


def _has_expired_lease(items: Mapping[str, Lease]) -> bool:
    return any(lease.remaining <= 0 for lease in items.values())
