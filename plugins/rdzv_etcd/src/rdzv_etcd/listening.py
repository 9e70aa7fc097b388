"""A watch that stays open from call to call, and restarts when it has ended.

Where reads work and watches do not, as behind a proxy that buffers answers, it polls: it tries no watch for a while,
and its callers read again and again.
"""

from __future__ import annotations

import logging
import threading
from collections.abc import Callable
from time import monotonic

from rdzv_core.errors import visible

from .gateway import Change, EtcdError, Gateway, Range, Watch, WatchEnded

logger = logging.getLogger("rdzv_core.etcd")

_SHORTEST_LIFE = 0.2
"""Seconds. After a watch that ended sooner, the next one starts with a pause."""

_POLL_INTERVAL = 0.25
_POLL_FOR = 60.0  # seconds until a watch is tried again
_USUAL_OPENING_SHARE = 1 / 2  # of a call's timeout: the time that a watch gets to open on a fast server
_BUSY_SHARE = 1 / 4  # of that time: a slower read means a busy server. Both shares are only margins.
_WATCH_TO_READ_RATIO = 8  # on a busy server, a watch may take so many times as long as a read
_FAILURES_BEFORE_POLLING = 2  # one watch may fail by chance


class Watcher:
    """Opens the watches of one client, and notices if they fail while reads work. Thread-safe."""

    def __init__(self, gateway: Gateway) -> None:
        self._gateway = gateway
        self._failures = 0
        self._polls_until = 0.0  # no watch is tried before this time
        self._counted_at = 0.0  # when the last failure was counted
        self._read_seconds = 0.0  # how long the read after the last failed watch took
        self._right_to_warn = threading.Lock()  # never released, so only the first thread that gets it warns

    def open(self, what: str, keys: tuple[bytes, bytes], revision: int, read_seconds: float = 0.0) -> Watch | None:
        """Watch a range from ``revision`` on. If this returns None, the caller must :meth:`pause`, and read again.

        ``read_seconds`` is how long the caller's last read took. After a slow read, the watch gets more time to open.

        Raises:
            EtcdError: Reads fail too.
        """
        began = monotonic()
        if began < self._polls_until:
            return None

        # Be patient with a slow server: a watch that is given up costs a new connection.
        usual_limit = self._gateway.cluster.timeout * _USUAL_OPENING_SHARE
        slowest_read = max(read_seconds, self._read_seconds)
        within = usual_limit + _WATCH_TO_READ_RATIO * slowest_read
        try:
            watch = self._gateway.watch(what, *keys, revision, within=within)
        except EtcdError as error:
            # A small read shows whether only watches fail. If reads fail too, it raises.
            failed_at = monotonic()
            first_key, _ = keys
            self._gateway.range(what, Range(first_key, count_only=True))
            self._read_seconds = monotonic() - failed_at

            # If even that read was slow, the server's load explains the failure, and polling would add to the load.
            is_busy = self._read_seconds > usual_limit * _BUSY_SHARE
            # Watches that were opened at the same time fail together, and count as one failure.
            is_new_failure = began > self._counted_at
            if is_new_failure and not is_busy:
                self._count_failure(error)
            return None

        self._failures = 0
        return watch

    def pause(self, timeout: float) -> None:
        """Wait until the next poll, for at most ``timeout`` seconds."""
        self._gateway.pause(min(timeout, _POLL_INTERVAL))

    def _count_failure(self, error: EtcdError) -> None:
        """Count a watch that failed although reads work. After several in a row, start to poll, and warn once."""
        self._failures += 1
        self._counted_at = monotonic()
        if self._failures < _FAILURES_BEFORE_POLLING:
            return

        self._polls_until = monotonic() + _POLL_FOR
        is_first_time = self._right_to_warn.acquire(blocking=False)
        if is_first_time:
            logger.warning(
                "This node polls etcd at %s every %g s, because reads work but watches do not (%s). If a proxy is in "
                "front of etcd, let it pass streams on at once (nginx: 'proxy_buffering off'), or name the members.",
                self._gateway.cluster,
                _POLL_INTERVAL,
                visible(str(error)),
            )


class Listener:
    """Receives the changes of a range. For one thread at a time.

    A watch can end at any moment. To miss no change, each new watch starts with a read, and continues from there.

    Args:
        gateway: The client.
        what: What it watches, for errors.
        keys: The first key, and the end of the range.
        read: Reads the range, and returns the store's revision.
        watcher: Shared by all listeners of the client, so that it warns once.
    """

    def __init__(
        self, gateway: Gateway, what: str, keys: tuple[bytes, bytes], read: Callable[[], int], watcher: Watcher
    ) -> None:
        self._watcher = watcher
        self._gateway = gateway
        self._what = what
        self._keys = keys
        self._read = read
        self._watch: Watch | None = None
        self._begun_at = -_SHORTEST_LIFE  # when the last watch began; so long ago that the first one gets no pause

    def ensure_watch(self) -> bool:
        """Unless a watch is open, read the range and try to open one. Return whether this call has read."""
        if self._watch is not None:
            return False
        if monotonic() - self._begun_at < _SHORTEST_LIFE:  # watches that end at once must not cause a busy loop
            self._gateway.pause(_SHORTEST_LIFE)

        self._begun_at = monotonic()
        revision = self._read()
        read_seconds = monotonic() - self._begun_at
        self._watch = self._watcher.open(f"listen to {self._what}", self._keys, revision + 1, read_seconds)
        return True

    def next(self, timeout: float) -> tuple[Change, ...] | None:
        """Wait for changes.

        Returns:
            The next changes. An empty tuple if none has come in ``timeout`` seconds. None if there is no open watch any
            more; the caller must then call :meth:`ensure_watch`.
        """
        if self._watch is None:  # no watch could be opened, so the caller polls: it reads again after this pause
            self._watcher.pause(timeout)
            return None

        try:
            return self._watch.next(timeout)
        except WatchEnded:
            self.stop()
            return None
        except BaseException:  # the watch may be unusable now, so the next call starts with a read and a new one
            self.stop()
            raise

    def stop(self) -> None:
        """End the watch."""
        watch, self._watch = self._watch, None
        if watch is not None:
            self._gateway.unwatch(watch)
