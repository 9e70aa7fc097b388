"""Waits for a key to appear in a store, in a way that another thread can end.

A torch client that waits for a key blocks all its other calls. So each waiter has a client and a thread of its own.
"""

from __future__ import annotations

import threading
from collections.abc import Callable
from concurrent import futures
from datetime import timedelta
from time import monotonic
from typing import TYPE_CHECKING, Any

from rdzv_core.errors import RendezvousError
from rdzv_core.kit.tcp_store import await_keys

from .client_thread import ClientThread, Job

if TYPE_CHECKING:
    from .connection import StoreConnection


WAITER_CONNECT_TIMEOUT = 8.0
"""Seconds after which an attempt to connect is dropped: a client that the host turned away may hang for ever."""

WAIT_TIMEOUT = timedelta(days=1)
"""Timeout of a torch call that waits for a key. Long, because torch prints two lines to stderr at each timeout, and
thirty when the connection is shut down."""

POLL_BEFORE_BLOCKING = 5.0
"""Seconds for which a waiter polls before it blocks, if its caller asks for that.

A node that leaves must end its own blocked wait. It writes the key, which wakes the waiters of all nodes. If they then
poll, the next nodes can leave without waking everybody again.
"""

OLD_WAIT_TIMEOUT = 0.4
"""Seconds that a wait for an older key gets to end, before its client is replaced."""


class Closed(Exception):
    """The connection was closed during a wait."""


class KeyWaiter:
    """Waits for keys to appear, one at a time, with a client of its own.

    One thread waits; any other may call :meth:`stop`. A wait that times out goes on in the background, so that the next
    one for the same key sends nothing.
    """

    def __init__(self, connection: StoreConnection) -> None:
        self._connection = connection
        self._lock = threading.Lock()
        self._thread: ClientThread | None = None
        self._key = ""  # the key of the wait that was begun last; empty once a caller has had its result
        self._result: futures.Future[Any] = futures.Future()

    @property
    def is_blocked(self) -> bool:
        """Whether its client is in a torch call that only the key or a disconnect ends."""
        thread = self._thread
        return thread is not None and thread.is_alive and thread.is_blocked

    def wait[T](self, key: str, timeout: float, then: Callable[[Any], T], *, poll_first: bool = False) -> T | None:
        """Block until the store has ``key``, then run ``then`` and return its result.

        Return None after the timeout. None may also come earlier, if connecting hangs or torch's own wait times out.

        Args:
            key: The key.
            timeout: Seconds.
            then: Runs in the waiter's thread.
            poll_first: Poll for some seconds before blocking: see :data:`POLL_BEFORE_BLOCKING`.

        Raises:
            Closed: The connection was closed.
            RendezvousConnectionError: The connection broke.
        """
        if timeout <= 0:
            return None

        future, thread = self._start(key, then, poll_first)
        # While the client still connects, wait only for as long as an attempt to connect may take.
        seconds = timeout if thread.connected.done() else min(timeout, WAITER_CONNECT_TIMEOUT)
        try:
            result: T = future.result(seconds)
        except futures.TimeoutError:
            # Give up an attempt to connect only if it has had all its time, and not just the caller's shorter timeout.
            had_full_connect_timeout = seconds == WAITER_CONNECT_TIMEOUT
            if had_full_connect_timeout and not thread.connected.done():
                self._drop(thread)
            return None
        except futures.CancelledError:  # by stop()
            raise Closed from None
        except Exception as error:
            # torch's own wait has reached WAIT_TIMEOUT. The connection is still good.
            if type(error).__name__ == "DistStoreError":
                self._key = ""  # this wait is over, so the next call begins a new one
                return None
            self._drop(thread)
            if isinstance(error, RendezvousError):  # it already says what is wrong
                raise error.with_traceback(None) from error.__cause__
            raise self._connection.broken("wait for a change", error, maybe_applied=False) from error

        self._key = ""  # the result is used up
        return result

    def _start(self, key: str, then: Job, poll_first: bool) -> tuple[futures.Future[Any], ClientThread]:
        """Begin to wait for ``key``, unless an earlier call has done so. Return the wait's future and its thread."""
        with self._lock:
            if self._connection.is_closed:
                raise Closed
            if self._thread is not None and not self._thread.is_alive:  # as in a forked child
                self._thread = None

            # An earlier wait for another key may still run. That key should exist by now, so give the wait a moment to
            # end. If it does not end, it blocks the client, and a new client is needed.
            has_other_key = self._key not in ("", key)  # "" means that no wait is under way
            waits_for_other_key = has_other_key and not self._result.done()
            if self._thread is not None and waits_for_other_key:
                futures.wait([self._result], timeout=OLD_WAIT_TIMEOUT)
                if not self._result.done():
                    self._thread.stop()
                    self._thread.disconnect()
                    self._thread = None

            if self._thread is None:  # a new client, on which no wait runs yet
                self._thread = ClientThread(self._connection.source.open)
                self._key = ""
            if self._key != key:
                job = self._wait_job(self._thread, key, then, poll_first)
                self._result = self._thread.submit(job)
                self._key = key
            return self._result, self._thread

    def _drop(self, thread: ClientThread) -> None:
        self._connection.source.report_failure()
        thread.stop()
        with self._lock:
            if self._thread is thread:
                self._thread = None
                self._key = ""

    def stop(self) -> ClientThread | None:
        """End the wait with :class:`Closed`; returns the thread, which the caller stops."""
        with self._lock:
            thread, self._thread = self._thread, None
            self._result.cancel()
            return thread

    def _wait_job(self, thread: ClientThread, key: str, then: Job, poll_first: bool) -> Job:
        """Return the job that waits for ``key``. It blocks in torch if that call can be ended, and polls otherwise."""

        def wait(client: Any) -> Any:
            poll_until = 0.0  # in the past, so the wait may block at once
            if poll_first:
                poll_until = monotonic() + POLL_BEFORE_BLOCKING

            def may_block() -> bool:
                """A blocked call needs somebody who can end it: the socket is known, and close() is yet to come."""
                can_be_ended = thread.can_disconnect and not self._connection.is_closed
                return can_be_ended and monotonic() >= poll_until

            def pause_polling(seconds: float) -> bool:
                """Sleep between two polls. Return True to end the polling: the thread stops, or may block now."""
                is_stopping = thread.pause(seconds)
                return is_stopping or may_block()

            # Either way of waiting returns False when it is time to switch to the other one, or to stop.
            while not thread.is_stopping:
                if may_block():
                    found = thread.wait_for_key(client, key, WAIT_TIMEOUT, may_block)
                else:
                    found = await_keys(client, [key], stopped=pause_polling)
                if found:
                    return then(client)
            return None

        return wait
