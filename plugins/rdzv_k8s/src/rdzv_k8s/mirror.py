"""A copy of some Leases that a watch keeps up to date. It has no thread: the caller that waits reads the watch."""

from __future__ import annotations

import logging
import threading
from collections.abc import Callable, Mapping
from time import monotonic, thread_time
from typing import Literal, TypeAlias

from rdzv_core.errors import RendezvousConnectionError
from rdzv_core.kit.backoff import Backoff

from .api import ForbiddenError
from .lease import Lease
from .leases import Leases
from .watch import Watch

logger = logging.getLogger("rdzv_core.k8s")

_State: TypeAlias = Literal["idle", "listing", "following"]

_LAG = 2.0
"""Seconds that a watch may owe a change which a request has shown. After that, its connection counts as lost."""
_TICK = 0.5
"""Seconds between two checks for lag and expiry, and the least time between two lists of one wait."""
_MANY = 16
"""More objects change many times a second. A wait then pauses, so that it takes at most a tenth of a core."""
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
        self._lock = threading.Lock()
        self._changed = threading.Condition(self._lock)
        self._items: dict[str, Lease] = {}
        self._version = 0
        self._newest = 0
        """The highest version that a request has shown. A wait never returns less."""
        self._owed = (0, 0.0)
        """A version that the watch must reach, and by when."""
        self._watch: Watch | None = None
        self._opened_at = self._pause = self._watch_at = 0.0
        self._backoff = Backoff(2 * _TICK, _LONGEST_PAUSE)
        self._state: _State = "idle"
        """Only while a thread is ``following`` the watch is the copy up to date."""

    def read(self) -> Mapping[str, Lease]:
        """Ask the server for the objects."""
        items, version = self._leases.find(self._path)
        with self._lock:
            if version > self._version:
                self._items, self._version = dict(items), version
        self.saw(max(items.values(), key=lambda lease: lease.version, default=None))
        return items

    def saw(self, lease: Lease | None) -> Lease | None:
        """Note one of the objects that a request has shown, and return it."""
        with self._lock:
            self._newest = max(self._newest, lease.version if lease else 0)
        return lease

    def last_seen(self, name: str) -> Lease | None:
        """Return an object as it was last listed or watched."""
        return self._items.get(name)

    def watched(self, name: str, patience: float) -> Lease | None:
        """Return an object without a request; None unless a thread reads the watch, and that is not behind.

        Wait for a list that is under way, and then up to ``patience`` seconds for the object to exist.
        """
        with self._lock:
            self._changed.wait_for(lambda: self._state != "listing", _TICK)
            self._changed.wait_for(lambda: self._state != "following" or name in self._items, patience)
            return self._items.get(name) if self._state == "following" and self._version >= self._newest else None

    def wait(self, is_news: Callable[[Mapping[str, Lease]], bool], timeout: float) -> Mapping[str, Lease] | None:
        """Return the objects as soon as ``is_news`` accepts them; None after ``timeout`` seconds, or when closed."""
        try:
            return self._wait(is_news, timeout)
        except RendezvousConnectionError:
            if self._closed.is_set():
                return None
            raise
        finally:
            self._become("idle")

    def close(self) -> None:
        """End the watch, and so wake the thread that waits."""
        if watch := self._watch:
            watch.close()

    def _wait(self, is_news: Callable[[Mapping[str, Lease]], bool], timeout: float) -> Mapping[str, Lease] | None:
        end, pause = monotonic() + timeout, 0.0
        while not self._closed.is_set():
            self._update(pause, end)
            began = thread_time() if len(self._items) > _MANY else None
            with self._lock:
                items, is_current = dict(self._items), self._version >= self._newest
            if is_current and is_news(items):
                return items
            if self._watch and (self._lags(self._watch) or any(each.remaining <= 0 for each in items.values())):
                self._watch.close()  # only a new list tells a silent node from a silent watch
            if self._watch and not self._watch.is_open:
                if not self._watch.has_failed:
                    self._end_backoff()
                self._watch = None
            if monotonic() >= end:
                break
            self._become("following" if self._watch and self._watch.is_open else "idle")
            if began is not None:
                self._closed.wait(min(_TICK, 10 * (thread_time() - began)))
            pause = min(_TICK, end - monotonic())
        return None

    def _become(self, state: _State) -> None:
        with self._lock:
            self._state = state
            self._changed.notify_all()

    def _update(self, seconds: float, end: float) -> None:
        if self._watch is None or not self._watch.is_open:
            open_at = min(
                self._opened_at + self._pause, max(end, monotonic() + _TICK)
            )  # no wait ends without having asked
            if not self._closed.wait(max(0.0, open_at - monotonic())):
                self._open()
            return
        for change in self._watch.read(seconds):
            with self._lock:
                if change.object.metadata.resource_version > self._version:
                    lease = self._leases.parse(change.object)
                    self._items[lease.name], self._version = lease, lease.version
                    if change.type == "DELETED":
                        del self._items[lease.name]

    def _lags(self, watch: Watch) -> bool:
        version, due = self._owed
        if watch.version < version:
            return monotonic() > due
        self._owed = self._newest, monotonic() + _LAG
        return False

    def _end_backoff(self) -> None:
        self._backoff.reset()
        self._pause = _TICK

    def _open(self) -> None:
        self._opened_at, self._pause, self._owed = monotonic(), self._backoff.next(), (0, 0.0)
        with self._lock:
            self._version = self._newest = 0  # a restored server counts from a lower version
        self._become("listing")
        self.read()
        if monotonic() < self._watch_at:
            self._end_backoff()
            return
        try:
            self._watch = Watch(self._leases.api, self._path, self._version)
        except ForbiddenError as error:
            if not self._watch_at:
                logger.warning("run '%s': polls, which is slow and loads the server. %s", self._leases.run_id, error)
            self._watch_at = monotonic() + _FORBIDDEN_SECONDS
        if self._closed.is_set():
            self.close()
