"""Calls to a store that always end in time."""

from __future__ import annotations

import itertools
import math
import threading
from collections.abc import Callable, Iterator
from concurrent import futures
from contextlib import suppress
from time import monotonic
from typing import Any, NoReturn

from rdzv_core.errors import RendezvousConnectionError, RendezvousError
from rdzv_core.kit.patience import Patience

from .client_socket import ClientSocket
from .client_thread import ClientThread, Job, NotStarted
from .source import Source
from .waiter import KeyWaiter

CONNECT_TIMEOUT = 4.0
"""Seconds after which an attempt to connect is dropped: a client that the host turned away may hang for ever."""
LONGEST_CONNECT_TIMEOUT = 32.0
"""The timeout doubles up to this with each failure, since slow DNS may need longer."""

STOP_TIMEOUT = 0.4
"""Seconds that :meth:`StoreConnection.close` waits for threads before it disconnects them."""
DISCONNECT_TIMEOUT = 1.5
"""Seconds that it waits for them in all. A thread in a torch call aborts the process when the interpreter exits."""


class _WatchedClient:
    """Passes each command to a torch client, and reports each answer of the store."""

    def __init__(self, client: Any, note_answer: Callable[[], None]) -> None:
        self._client = client
        self._note_answer = note_answer

    def __getattr__(self, name: str) -> Callable[..., Any]:
        def command(*arguments: Any) -> Any:
            answer = getattr(self._client, name)(*arguments)
            # set() and multi_set() return None without waiting for the store, so they succeed on a frozen store too.
            if answer is not None:
                self._note_answer()
            return answer

        return command


class StoreConnection:
    """Runs jobs at a store, from any thread, and reconnects after a failure.

    A late job goes on, and the next call waits for it. The connection ends only if the job hangs for long.

    Args:
        source: Opens the clients.
        call_timeout: Seconds that a call waits for a new connection, and for each answer of the store.
    """

    def __init__(self, source: Source, call_timeout: float) -> None:
        self.source = source
        self.patience = Patience(call_timeout)
        self._lock = threading.Lock()
        self.is_closed = False  # the waiters read this too: once it is set, they no longer block
        self._thread: ClientThread | None = None
        self._thread_started_at = 0.0
        self._answered_at = -math.inf  # when the store last accepted a connection, or answered a command of a job
        self._connect_timeout = CONNECT_TIMEOUT
        self._waiters: list[KeyWaiter] = []
        self._late: dict[futures.Future[Any], float] = {}  # the late jobs of _thread, and when each was submitted

    @property
    def call_timeout(self) -> float:
        """Seconds for one answer, unless jobs were late recently."""
        return self.patience.timeout

    @call_timeout.setter
    def call_timeout(self, seconds: float) -> None:
        self.patience.timeout = seconds

    def call[T](self, what: str, job: Callable[[Any], T], *, writes: bool = False) -> T:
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
            is_usable = self._await_late_jobs(what, deadline)
            if not is_usable:  # start again with a new connection
                self._drop(thread)
                continue

            asked_at = monotonic()
            future = thread.submit(job)
            has_ended = self.patience.wait_for(future, deadline) or self._await_while_answered(future, asked_at)
            if not has_ended:
                self._note_late(thread, future, asked_at)
                raise self._no_answer(what, maybe_applied=writes)
            try:
                return future.result()
            except NotStarted:
                continue  # another caller has dropped this connection
            except RendezvousConnectionError as error:
                # From attempts(): the job has lost every race for one key. It may have written another key before.
                error.maybe_applied = error.maybe_applied or writes
                raise
            except RendezvousError:  # the job cannot use what is stored, but the connection is good
                raise
            except Exception as error:  # the connection broke, or gave a garbled answer, which can cause any error
                self._drop(thread)
                if not may_retry:
                    raise self.broken(what, error, maybe_applied=writes) from error
                may_retry = False

    def _await_while_answered(self, future: futures.Future[Any], asked_at: float) -> bool:
        """Wait for a submitted function while the store keeps answering, for at most a TTL. Return whether it is done.

        Such a function sends several commands, and may be queued behind others. On a distant store, it therefore takes
        longer than ``call_timeout`` although each answer comes in time.
        """
        while not future.done():
            silent_at = self._answered_at + self.call_timeout
            seconds = self.patience.late_answer_due(asked_at, silent_at) - monotonic()
            if seconds <= 0:
                return False
            futures.wait([future], timeout=seconds)
        return True

    def _note_answer(self) -> None:
        self._answered_at = monotonic()

    def _note_late(self, thread: ClientThread, future: futures.Future[Any], asked_at: float) -> None:
        with self._lock:
            if self._thread is thread:  # a job of a dropped connection holds up nobody
                # Replace the dict, since _await_late_jobs() iterates over it without the lock.
                self._late = {**self._late, future: asked_at}

    def _await_late_jobs(self, what: str, deadline: float) -> bool:
        """Wait for the late jobs. Return whether the connection can take the next one."""
        for future, asked_at in self._late.items():
            dead_at = asked_at + self.patience.silence  # after so long without an answer, a connection counts as dead
            seconds = min(deadline, dead_at) - monotonic()
            ended, _ = futures.wait([future], timeout=seconds)
            if future not in ended:
                if dead_at <= deadline:  # the wait has lasted until ``dead_at``, so the connection is dead
                    return False
                # Only this caller's time is over. The late call may still finish, so keep the connection.
                raise self._no_answer(what, maybe_applied=False)

            error = future.exception()
            # A RendezvousError is about what is stored. Any other error comes from torch's client.
            connection_broke = error is not None and not isinstance(error, RendezvousError)
            if connection_broke:
                return False

            with self._lock:  # remove this job from a copy, since the loop iterates over the old dict
                self._late = {other: since for other, since in self._late.items() if other is not future}
        return True

    def _no_answer(self, what: str, *, maybe_applied: bool) -> RendezvousConnectionError:
        return RendezvousConnectionError(
            f"Could not {what}: {self.source.where} did not answer within {self.call_timeout:g} s. Its host hangs, or "
            "the network between it and this node is down.",
            maybe_applied=maybe_applied,
            backend="c10d",
        )

    def _await_connected(self, thread: ClientThread, what: str, deadline: float) -> None:
        """Return when the thread has its client. Raise ``RendezvousConnectionError`` if that fails or is too slow."""
        try:
            thread.connected.result(timeout=deadline - monotonic())
            self._connect_timeout = CONNECT_TIMEOUT  # earlier failures may have doubled it
        except futures.TimeoutError:
            self._raise_still_connecting(thread, what)
        except RendezvousError as error:  # it already says why the store cannot be reached
            self._drop(thread)
            # The future gives the same error object to each caller, so its traceback would grow.
            raise error.with_traceback(None) from error.__cause__
        except Exception as error:
            self._drop(thread)
            raise self.broken(what, error, maybe_applied=False) from error

    def _get_thread(self) -> ClientThread:
        with self._lock:
            if self.is_closed:
                raise RendezvousConnectionError(f"The connection to {self.source.where} was closed.", backend="c10d")
            if self._thread is None or not self._thread.is_alive:  # a forked child has not inherited the thread
                self._thread = ClientThread(self._open_client)
                self._thread_started_at = monotonic()
                self._late = {}
            return self._thread

    def _open_client(self) -> tuple[_WatchedClient, ClientSocket | None]:
        client, client_socket = self.source.open()
        # Connecting takes several round trips. The first command must get its full time after them.
        self._note_answer()
        return _WatchedClient(client, self._note_answer), client_socket

    def _drop(self, thread: ClientThread) -> None:
        self.source.report_failure()
        with self._lock:
            if self._thread is thread:
                self._thread = None
        thread.stop()
        thread.disconnect()

    def _raise_still_connecting(self, thread: ClientThread, what: str) -> NoReturn:
        # The attempt to connect goes on after this error, so that slow DNS can finish. It has a timeout of its own.
        elapsed = monotonic() - self._thread_started_at
        if elapsed > self._connect_timeout:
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
        text = f"Could not {what}: still connecting to {self.source.where} after {elapsed:.1f} s. {cause}"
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
        # A slow store gets as long as Patience gives to a job: twice what a recent late job took.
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
            if self.is_closed:
                return
            self.is_closed = True  # from now on no waiter blocks
            call_thread, self._thread = self._thread, None

        # A wait that is ended by a disconnect makes torch print to stderr. So try to wake the waiters first.
        if call_thread is not None and any(waiter.is_blocked for waiter in self._waiters):
            with suppress(Exception):
                call_thread.submit(wake).result(timeout=STOP_TIMEOUT)

        waiter_threads = [waiter.stop() for waiter in self._waiters]
        _end_threads([thread for thread in (call_thread, *waiter_threads) if thread is not None])
        self.source.close()


def _end_threads(threads: list[ClientThread]) -> None:
    """Ask all threads to end, and disconnect those that stay in a torch call."""
    for thread in threads:
        thread.stop()

    began = monotonic()
    for thread in threads:
        if not thread.join(began + STOP_TIMEOUT - monotonic()):
            thread.disconnect()
    for thread in threads:
        thread.join(began + DISCONNECT_TIMEOUT - monotonic())
