"""Calls to a store that always end in time, and waiters for keys."""

from __future__ import annotations

import itertools
import threading
from collections.abc import Callable, Iterator
from concurrent import futures
from contextlib import suppress
from datetime import timedelta
from time import monotonic
from typing import Any, NoReturn, TypeVar

from rdzv_core.errors import RendezvousConnectionError, RendezvousError
from rdzv_core.kit.patience import Patience
from rdzv_core.kit.tcp_store import await_keys

from .client_thread import ClientThread, Job, NotStarted
from .source import Source

T = TypeVar("T")

CONNECT_TIMEOUT, LONGEST_CONNECT_TIMEOUT = 4.0, 32.0
"""Seconds after which an attempt to connect is dropped: a client that the host turned away may hang for ever. Doubles
with each failure, since slow DNS may need longer."""

WAITER_CONNECT_TIMEOUT = 8.0
"""The same for a :class:`KeyWaiter`."""

WAIT_TIMEOUT = timedelta(days=1)
"""Timeout of a torch call that waits for a key. Long, because torch prints two lines to stderr at each timeout, and
thirty when the connection is shut down."""

POLL_BEFORE_BLOCKING = 5.0
"""Seconds for which a waiter polls after it was woken for nothing: a node has left, and others may follow. They need
not wake a waiter that polls."""

STOP_TIMEOUT, DISCONNECT_TIMEOUT = 0.4, 1.5
"""Seconds that :meth:`StoreConnection.close` waits for threads: before it disconnects them, and in all. A thread in a
torch call aborts the process when the interpreter exits."""


class Closed(Exception):
    """The connection was closed during a wait."""


class StoreConnection:
    """Runs jobs at a store, from any thread, and reconnects after a failure.

    A late job goes on, and the next call waits for it. The connection ends only if the job hangs for long.

    Args:
        source: Opens the clients.
        call_timeout: Seconds that one job may take, including a new connection.
    """

    def __init__(self, source: Source, call_timeout: float) -> None:
        self.source = source
        self.patience = Patience(call_timeout)
        self._lock = threading.Lock()
        self.is_closed = False
        self._thread: ClientThread | None = None
        self._thread_since = 0.0
        self._connect_timeout = CONNECT_TIMEOUT
        self._waiters: list[KeyWaiter] = []
        self._late: dict[futures.Future[Any], float] = {}  # the jobs of that thread without a caller, and their start

    @property
    def call_timeout(self) -> float:
        """Seconds for one job, unless jobs were late recently."""
        return self.patience.timeout

    @call_timeout.setter
    def call_timeout(self, seconds: float) -> None:
        self.patience.timeout = seconds

    def call(self, what: str, job: Callable[[Any], T], *, writes: bool = False) -> T:
        """Run a job in the client's thread and return its result.

        A job that only reads is retried once if the connection broke: the store may have dropped an idle connection, or
        another one may have taken its place.

        Args:
            what: The job, for errors: "read the register".
            job: Receives the client.
            writes: Whether it changes the store; then it is never retried.

        Raises:
            RendezvousConnectionError: The store did not answer in time, or the connection broke.
            RendezvousStateError: The job cannot use what is stored.
        """
        deadline = monotonic() + self.call_timeout
        may_retry = not writes
        while True:
            thread = self._get_thread()
            self._await_connected(thread, what, deadline)
            if not self._await_late(what, deadline):
                self._drop(thread)
                continue
            asked_at, future = monotonic(), thread.submit(job)
            if not self.patience.wait_for(future, deadline):
                with self._lock:
                    if self._thread is thread:
                        self._late = {**self._late, future: asked_at}
                raise self._no_answer(what, maybe_applied=writes)
            try:
                return future.result()
            except NotStarted:
                continue  # another caller has dropped this connection
            except RendezvousConnectionError as error:  # the job lost a race; an earlier call of it may have written
                error.maybe_applied = error.maybe_applied or writes
                raise
            except RendezvousError:
                raise
            except Exception as error:  # an answer that makes no sense can cause any error, also in torch
                self._drop(thread)
                if not may_retry:
                    raise self.broken(what, error, maybe_applied=writes) from error
                may_retry = False

    def _await_late(self, what: str, deadline: float) -> bool:
        """Wait for the late jobs. Return whether the connection can take the next one."""
        for future, asked_at in self._late.items():
            silent_at = asked_at + self.patience.silence
            if not futures.wait([future], min(deadline, silent_at) - monotonic()).done:
                if silent_at <= deadline:
                    return False
                raise self._no_answer(what, maybe_applied=False)
            if not isinstance(future.exception(), RendezvousError | None):
                return False
            with self._lock:
                self._late = {other: at for other, at in self._late.items() if other is not future}
        return True

    def _no_answer(self, what: str, *, maybe_applied: bool) -> RendezvousConnectionError:
        return RendezvousConnectionError(
            f"Could not {what}: {self.source.where} did not answer within {self.call_timeout:g} s. Its host hangs, or "
            "the network between it and this node is down.",
            maybe_applied=maybe_applied,
            backend="c10d",
        )

    def _await_connected(self, thread: ClientThread, what: str, deadline: float) -> None:
        try:
            thread.connected.result(deadline - monotonic())
            self._connect_timeout = CONNECT_TIMEOUT
        except futures.TimeoutError:
            self._still_connecting(thread, what)
        except RendezvousError as error:
            self._drop(thread)
            raise error.with_traceback(None) from error.__cause__
        except Exception as error:
            self._drop(thread)
            raise self.broken(what, error, maybe_applied=False) from error

    def _get_thread(self) -> ClientThread:
        with self._lock:
            if self.is_closed:
                raise RendezvousConnectionError(f"The connection to {self.source.where} was closed.", backend="c10d")
            if self._thread is None or not self._thread.is_alive:
                self._thread, self._thread_since = ClientThread(self.source.open), monotonic()
                self._late = {}
            return self._thread

    def _drop(self, thread: ClientThread) -> None:
        self.source.report_failure()
        with self._lock:
            if self._thread is thread:
                self._thread = None
        thread.stop()
        thread.disconnect()

    def _still_connecting(self, thread: ClientThread, what: str) -> NoReturn:
        since = monotonic() - self._thread_since
        if since > self._connect_timeout:
            self._connect_timeout = min(2 * self._connect_timeout, LONGEST_CONNECT_TIMEOUT)
            self._drop(thread)

        if self.source.is_port_taken:
            cause = (
                "This node would host it, but the port is taken by another process of this machine, which does not "
                "answer. Find it with 'ss -ltnp', or choose another port. If it is a node of this job, it hangs, or "
                "reverse DNS is slow."
            )
        else:
            cause = (
                "The usual reason is slow reverse DNS, which torch needs for each connection; 'rdzv doctor' measures "
                "it. If DNS is fast, another program has the port, or the host of the store hangs."
            )
        text = f"Could not {what}: still connecting to {self.source.where} after {since:.1f} s. {cause}"
        raise RendezvousConnectionError(text, backend="c10d") from None

    def broken(self, what: str, error: Exception, *, maybe_applied: bool) -> RendezvousConnectionError:
        """The error for a connection that broke."""
        first_line = str(error).partition("\n")[0]
        applied = " The store may have applied the write." if maybe_applied else ""
        return RendezvousConnectionError(
            f"Could not {what}: lost the connection to {self.source.where} ({first_line}). The process that hosts the "
            f"store has ended, or its machine is down.{applied}",
            maybe_applied=maybe_applied,
            backend="c10d",
        )

    def attempts(self) -> Iterator[int]:
        """Count the attempts at a compare-and-set, from 0. Raises ``RendezvousConnectionError`` after the timeout."""
        deadline = monotonic() + max(self.call_timeout, 2 * self.patience.delay)
        for attempt in itertools.count():
            yield attempt
            if monotonic() > deadline:
                raise RendezvousConnectionError(
                    f"This node lost every race to write to {self.source.where} for {self.call_timeout:g} s. Too many "
                    "nodes write at once: raise call_timeout, or use another backend.",
                    backend="c10d",
                )

    def key_waiter(self) -> KeyWaiter:
        """A new waiter; it connects at its first wait."""
        waiter = KeyWaiter(self)
        with self._lock:
            self._waiters.append(waiter)
        return waiter

    def close(self, wake: Job) -> None:
        """Close all connections and end all waits. Idempotent.

        Args:
            wake: Writes the keys that the waiters block on, so that they end without an error.
        """
        with self._lock:
            was_closed, self.is_closed = self.is_closed, True  # from now on no waiter blocks
            if was_closed:
                return
            thread, self._thread = self._thread, None
        if thread is not None and any(waiter.is_blocked for waiter in self._waiters):
            with suppress(Exception):
                thread.submit(wake).result(STOP_TIMEOUT)
        threads = [t for t in (thread, *(waiter.stop() for waiter in self._waiters)) if t is not None]
        for thread in threads:
            thread.stop()
        began = monotonic()
        for thread in threads:
            if not thread.join(began + STOP_TIMEOUT - monotonic()):
                thread.disconnect()
        for thread in threads:
            thread.join(began + DISCONNECT_TIMEOUT - monotonic())
        self.source.close()


class KeyWaiter:
    """Waits for keys to appear, one at a time, with a client of its own.

    One thread waits; any other may call :meth:`stop`. A wait that times out goes on in the background, so that the next
    one for the same key sends nothing.
    """

    def __init__(self, connection: StoreConnection) -> None:
        self._connection = connection
        self._lock = threading.Lock()
        self._thread: ClientThread | None = None
        self._key = ""  # that is waited for; empty if none
        self._result: futures.Future[Any] = futures.Future()

    @property
    def is_blocked(self) -> bool:
        """Whether its client is in a torch call that only the key or a disconnect ends."""
        thread = self._thread
        return thread is not None and thread.is_alive and thread.is_blocked

    def wait(self, key: str, timeout: float, then: Callable[[Any], T], *, poll_first: bool = False) -> T | None:
        """Block until the store has ``key``, then run ``then`` and return its result; None after a timeout, or earlier.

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
        seconds = timeout if thread.connected.done() else min(timeout, WAITER_CONNECT_TIMEOUT)
        try:
            result: T = future.result(seconds)
        except futures.TimeoutError:
            if seconds == WAITER_CONNECT_TIMEOUT and not thread.connected.done():
                self._drop(thread)
            return None
        except futures.CancelledError:
            raise Closed from None
        except Exception as error:
            if type(error).__name__ == "DistStoreError":  # WAIT_TIMEOUT is over
                self._key = ""
                return None
            self._drop(thread)
            if isinstance(error, RendezvousError):
                raise error.with_traceback(None) from error.__cause__
            raise self._connection.broken("wait for a change", error, maybe_applied=False) from error
        self._key = ""
        return result

    def _start(self, key: str, then: Job, poll_first: bool) -> tuple[futures.Future[Any], ClientThread]:
        with self._lock:
            if self._connection.is_closed:
                raise Closed
            if self._thread is not None and not self._thread.is_alive:
                self._thread = None
            if self._thread is not None and self._key not in ("", key) and not self._result.done():
                futures.wait([self._result], STOP_TIMEOUT)  # for an older key, which should be there by now
                if not self._result.done():
                    self._thread.stop()
                    self._thread.disconnect()
                    self._thread = None
            if self._thread is None:
                self._thread, self._key = ClientThread(self._connection.source.open), ""
            if self._key != key:
                job = self._wait_job(self._thread, key, then, poll_first)
                self._key, self._result = key, self._thread.submit(job)
            return self._result, self._thread

    def _drop(self, thread: ClientThread) -> None:
        self._connection.source.report_failure()
        thread.stop()
        with self._lock:
            if self._thread is thread:
                self._thread, self._key = None, ""

    def stop(self) -> ClientThread | None:
        """End the wait with :class:`Closed`; returns the thread, which the caller stops."""
        with self._lock:
            thread, self._thread = self._thread, None
            self._result.cancel()
            return thread

    def _wait_job(self, thread: ClientThread, key: str, then: Job, poll_first: bool) -> Job:
        """Wait for ``key``: blocked in torch where that can be ended, else polling."""

        def wait(client: Any) -> Any:
            poll_until = monotonic() + POLL_BEFORE_BLOCKING if poll_first else 0.0

            def may_block() -> bool:
                return thread.can_disconnect and not self._connection.is_closed and monotonic() >= poll_until

            while not thread.is_stopping:
                if may_block():
                    found = thread.wait_for_key(client, key, WAIT_TIMEOUT, may_block)
                else:
                    found = await_keys(client, [key], lambda pause: thread.pause(pause) or may_block())
                if found:
                    return then(client)
            return None

        return wait
