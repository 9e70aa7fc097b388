"""How long a client waits for a slow server, and when it treats a connection as dead.

A caller that times out only stops waiting. The connection, or the attempt to make one, continues for the next caller.
All times are those of ``time.monotonic()``.
"""

from __future__ import annotations

import math
import threading
from collections.abc import Callable, Iterator
from concurrent import futures
from concurrent.futures import FIRST_COMPLETED, Future, wait
from contextlib import contextmanager, suppress
from contextvars import ContextVar
from functools import partial
from time import monotonic
from typing import Any, Generic, TypeVar
from weakref import WeakSet

from rdzv_core.kit.dialling import AWAITS_DNS, Notes, in_thread, noting

__all__ = ["Connector", "DnsTimeout", "Patience", "insisting", "waiting_until"]

T = TypeVar("T")

_USUAL_TTL = 15.0
_SLOWEST_UPLOAD = 100_000  # bytes a second; a server is silent until it has the whole request
_MOST_ATTEMPTS = 6
_MOST_PAUSES = 3  # by which the answers of a server put the next attempt off; it may only drip
_MEMORY = 60.0  # seconds for which a late call makes the next ones wait longer

_END: ContextVar[float] = ContextVar("end", default=-math.inf)
_INSISTS: ContextVar[bool] = ContextVar("insists", default=False)


class DnsTimeout(TimeoutError):
    """The caller has timed out, and the attempt to connect still waits for DNS. It reaches only plugins."""


@contextmanager
def waiting_until(end: float) -> Iterator[None]:
    """Let the calls in this block wait for an answer until ``end``, unless their connection falls silent."""
    token = _END.set(end)
    try:
        yield
    finally:
        _END.reset(token)


@contextmanager
def insisting() -> Iterator[None]:
    """Within ``waiting_until``: wait on a silent connection too. For a write that must not be sent again."""
    token = _INSISTS.set(True)
    try:
        yield
    finally:
        _INSISTS.reset(token)


class Patience:
    """The time limits of one client. They grow with the server's delay, and shrink when it answers fast again.

    Args:
        timeout: Seconds that a call waits for a server that has been fast. No other limit is shorter.
        is_balanced: The address may lead to several servers, so a second connection is tried after ``timeout``.

    Attributes:
        ttl: Of this node's record. Set it with each keep-alive: the node must leave a dead server well within it.
        delay: Seconds that the server has needed for recent answers.
    """

    def __init__(self, timeout: float, *, is_balanced: bool = False) -> None:
        self.timeout = timeout
        self.ttl = _USUAL_TTL
        self.delay = 0.0
        self.is_balanced = is_balanced
        self._late_at = -math.inf

    def note_answer(self, seconds: float) -> None:
        """Record how long an answer took."""
        self.delay = min(max(seconds, self.delay / 2), self._longest / 2)

    def wait_for(self, call: Future[Any], deadline: float) -> bool:
        """Wait for a call that another thread has just begun. Return whether it has ended.

        For clients that do not show single answers; use it in place of ``note_answer``. After a call has succeeded
        late, all calls get twice as long as it took. Quick ones do not end that: they may be of another kind.
        """
        asked_at = monotonic()
        if asked_at > self._late_at + _MEMORY:
            self.delay = 0.0
        with suppress(futures.TimeoutError, futures.CancelledError):
            call.exception(max(deadline - asked_at, 2 * self.delay))
        has_ended = call.done()
        call.add_done_callback(partial(self._note_end, asked_at, self.timeout))
        return has_ended

    def _note_end(self, asked_at: float, timeout: float, call: Future[Any]) -> None:
        now = monotonic()
        if now - asked_at > timeout and not call.cancelled() and call.exception() is None:
            self.delay, self._late_at = min(max(now - asked_at, self.delay), self._longest / 2), now

    @property
    def silence(self) -> float:
        """Seconds without an answer after which a connection is dead. A node then has a third of its TTL left."""
        return max(self.shortest_silence, 2 * self.delay)

    @property
    def shortest_silence(self) -> float:
        """The same for a server that has been fast."""
        return max(self.timeout, self._longest / 3)

    @property
    def reconnect(self) -> float:
        """Seconds after which a second attempt to connect starts beside the first.

        After an outage, a leader waits for one TTL before it counts silent nodes as dead. This time is shorter.
        """
        return self.timeout if self.is_balanced else max(self.timeout, 2 * self._longest / 3)

    @property
    def end(self) -> float:
        """The time that ``waiting_until`` has set; in the past outside of it."""
        return _END.get()

    def silent_at(self, heard_at: float, size: int) -> float:
        """Return when a connection is dead that was last heard at this time, after requests of ``size`` bytes."""
        return heard_at + self.silence + size / _SLOWEST_UPLOAD

    def answer_due(self, deadline: float, asked_at: float, silent_at: float) -> float:
        """Return until when a caller waits for its answer: the ``deadline`` of its call, or later."""
        end = self.end if _INSISTS.get() else min(self.end, silent_at)
        return max(deadline, asked_at + 2 * self.delay, end)

    def late_answer_due(self, asked_at: float, silent_at: float) -> float:
        """Return until when a connection is kept for an answer whose caller has gone. It may come byte by byte."""
        return min(silent_at, asked_at + max(self.timeout, self._longest))

    @property
    def _longest(self) -> float:
        return min(self.ttl, _USUAL_TTL)


class Connector(Generic[T]):
    """Makes connections in the background. An attempt outlives its caller, and serves the next one. Thread-safe.

    Args:
        patience: The limits.
        spare: Gets each connection that no caller takes, to close or to keep it.
    """

    def __init__(self, patience: Patience, spare: Callable[[T], object]) -> None:
        self._patience = patience
        self._spare = spare
        self._lock = threading.Lock()
        self._left: dict[Future[T], float] = {}  # attempts that no caller waits for, and when they began
        self._notes = Notes()
        self._is_closed = False

    def take(self, connect: Callable[[float], T], deadline: float, *, is_open: Callable[[T], bool]) -> T:
        """Return a new connection.

        Args:
            connect: Takes a deadline of its own, and connects.
            deadline: Until when this caller waits.
            is_open: Checks a connection that was made while nobody waited.

        Raises:
            TimeoutError: No attempt has ended in time.
            Exception: From ``connect``.
        """
        with self._lock:
            left, self._left = self._left, {}
        ended = {one: left[one] for one in left if one.done() and (one.exception() or not is_open(one.result()))}
        attempts = {one: began for one, began in left.items() if one not in ended}
        self._discard(ended)
        try:
            return self._await_first(attempts, connect, deadline)
        finally:
            with self._lock:
                self._left |= attempts
            if self._is_closed:
                self.close()

    def timeout_error(self) -> TimeoutError:
        """Return the error for a caller that stops waiting. It says what the attempts are ``awaiting``."""
        cause = ["timeout", *self._notes.awaited][-1]
        return DnsTimeout(cause) if cause == AWAITS_DNS else TimeoutError(cause)

    def close(self) -> None:
        """Pass the connections that no caller has taken to ``spare``, also those that are made later."""
        with self._lock:
            self._is_closed, left, self._left = True, self._left, {}
        self._discard(left)

    def _await_first(self, attempts: dict[Future[T], float], connect: Callable[[float], T], deadline: float) -> T:
        while not (done := [one for one in attempts if one.done()]):
            now, pause = monotonic(), self._patience.reconnect
            if attempts and now >= deadline:
                raise self.timeout_error()
            if not attempts or now >= self._silent_at(attempts, pause):  # the others may lead to a frozen server
                self._notes.sockets = WeakSet()
                attempts[in_thread(self._attempt, connect, now + self._life(pause))] = now
            wait(attempts, min(deadline, self._silent_at(attempts, pause)) - now, FIRST_COMPLETED)
        first = max(done, key=lambda one: (not one.exception(), attempts[one]))
        del attempts[first]
        connection = first.result()
        self._discard(attempts)
        return connection

    def _life(self, pause: float) -> float:
        """Return the seconds after which an attempt is given up."""
        return _MOST_ATTEMPTS * pause

    def _silent_at(self, attempts: dict[Future[T], float], pause: float) -> float:
        """A login that the server answers, however slowly, needs no second one. That would add to its load."""
        began = max(attempts.values())
        return min(max(began, self._notes.heard_at()), began + _MOST_PAUSES * pause) + pause

    def _attempt(self, connect: Callable[[float], T], deadline: float) -> T:
        with noting(self._notes):
            return connect(deadline)

    def _discard(self, attempts: dict[Future[T], float]) -> None:
        while attempts:
            attempts.popitem()[0].add_done_callback(lambda one: one.exception() or self._spare(one.result()))
