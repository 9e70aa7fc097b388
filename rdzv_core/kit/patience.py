"""How long a client waits for a slow server, and when it treats a connection as dead.

A caller that times out only stops waiting. The connection, or the attempt to make one, continues for the next caller.
All times are those of ``time.monotonic()``.

A node's record expires after one TTL without keep-alives, so most limits here are fractions of the TTL.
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
from typing import Any
from weakref import WeakSet

from rdzv_core.kit.dialling import AWAITS_DNS, ConnectProgress, in_thread, recording_progress

__all__ = ["Connector", "DnsTimeout", "Patience", "insisting", "waiting_until"]


_USUAL_TTL = 15.0
"""The default TTL, in seconds. The limits shrink with a shorter TTL, and do not grow with a longer one."""

_SLOWEST_UPLOAD = 100_000
"""Bytes a second. A server sends nothing until it has the whole request, so a large request gets more time."""

_PAUSES_PER_ATTEMPT = 6
"""An attempt to connect is given up after this many pauses. A pause is the least time between two attempts."""

_MOST_EXTRA_PAUSES = 3
"""While the server sends data to an attempt, the next attempt is put off, but by at most this many pauses."""

_LATE_CALL_MEMORY = 60.0
"""Seconds for which a late call makes the next ones wait longer."""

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
        """Record how long an answer took. A slow one raises ``delay`` at once, and a fast one at most halves it."""
        self.delay = min(max(seconds, self.delay / 2), self._longest_delay)

    def wait_for(self, call: Future[Any], deadline: float) -> bool:
        """Wait for a call that another thread has just begun. Return whether it has ended.

        Use it in place of ``note_answer`` if a client library hides the single answers within a call.

        If a call succeeds only after ``timeout``, its duration raises ``delay``. For ``_LATE_CALL_MEMORY`` seconds,
        calls then get at least twice that delay, even beyond their ``deadline``. A quick call does not shorten that
        wait, because it may be a cheaper kind of call.
        """
        asked_at = monotonic()
        if asked_at > self._late_at + _LATE_CALL_MEMORY:
            self.delay = 0.0  # no call has been late recently

        wait_if_slow = 2 * self.delay
        seconds = max(deadline - asked_at, wait_if_slow)
        with suppress(futures.TimeoutError, futures.CancelledError):
            # Unlike result(), this waits without raising the call's own error.
            call.exception(timeout=seconds)
        has_ended = call.done()

        # The call may end long after this wait, and its duration still counts for the next calls.
        call.add_done_callback(partial(self._note_if_late, asked_at, self.timeout))
        return has_ended

    def _note_if_late(self, asked_at: float, timeout: float, call: Future[Any]) -> None:
        """Raise ``delay`` if a call has succeeded after its timeout."""
        now = monotonic()
        took = now - asked_at
        if took <= timeout:
            return
        if call.cancelled() or call.exception() is not None:
            return  # only a success shows that a longer wait helps

        self.delay = min(max(took, self.delay), self._longest_delay)
        self._late_at = now

    @property
    def silence(self) -> float:
        """Seconds without an answer after which a connection counts as dead."""
        return max(self.shortest_silence, 2 * self.delay)

    @property
    def shortest_silence(self) -> float:
        """The ``silence`` of a server that has been fast. It leaves a node a third of its TTL to connect again."""
        return max(self.timeout, self._capped_ttl / 3)

    @property
    def reconnect(self) -> float:
        """Seconds after which a second attempt to connect starts beside the first.

        It is below the TTL: after an outage, a leader waits for only one TTL before it counts silent nodes as dead.
        """
        if self.is_balanced:
            return self.timeout  # the next attempt may reach another server
        return max(self.timeout, 2 * self._capped_ttl / 3)

    @property
    def end(self) -> float:
        """The time that ``waiting_until`` has set; in the past outside of it."""
        return _END.get()

    def silent_at(self, heard_at: float, size: int) -> float:
        """Return when a connection counts as dead, if its last byte came at ``heard_at``.

        ``size`` is the number of bytes in the requests that still wait for an answer.
        """
        return heard_at + self.silence + size / _SLOWEST_UPLOAD

    def answer_due(self, deadline: float, asked_at: float, silent_at: float) -> float:
        """Return until when a caller waits for its answer: the ``deadline`` of its call, or later."""
        end = self.end if _INSISTS.get() else min(self.end, silent_at)
        due_if_slow = asked_at + 2 * self.delay
        return max(deadline, due_if_slow, end)

    def late_answer_due(self, asked_at: float, silent_at: float) -> float:
        """Return until when a connection is kept for an answer whose caller has timed out.

        An answer that comes byte by byte never makes its connection silent, so the TTL limits this time too.
        """
        return min(silent_at, asked_at + max(self.timeout, self._capped_ttl))

    @property
    def _capped_ttl(self) -> float:
        return min(self.ttl, _USUAL_TTL)

    @property
    def _longest_delay(self) -> float:
        """A call waits for twice the delay, and that must fit into the TTL."""
        return self._capped_ttl / 2


class Connector[T]:
    """Makes connections in the background. An attempt outlives its caller, and serves the next one. Thread-safe.

    Args:
        patience: The limits.
        spare: Gets each connection that no caller takes, to close or to keep it.
    """

    def __init__(self, patience: Patience, spare: Callable[[T], object]) -> None:
        self._patience = patience
        self._spare = spare
        self._lock = threading.Lock()
        self._unclaimed: dict[Future[T], float] = {}  # attempts that no caller waits for, and when they began
        self._progress = ConnectProgress()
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
            inherited = self._unclaimed
            self._unclaimed = {}

        # These attempts were left by earlier callers. Drop those that have failed since: the server may be back by
        # now, so their errors must not reach this caller.
        useless = {attempt: began for attempt, began in inherited.items() if _is_useless(attempt, is_open)}
        attempts = {attempt: began for attempt, began in inherited.items() if attempt not in useless}
        self._discard(useless)

        try:
            return self._await_first(attempts, connect, deadline)
        finally:
            with self._lock:
                self._unclaimed |= attempts  # _await_first() has left only those that the next caller can use
            if self._is_closed:  # a close() during the wait has missed these attempts, so repeat it
                self.close()

    def timeout_error(self) -> TimeoutError:
        """Return the error for a caller that stops waiting. It says what the attempts are ``awaiting``."""
        causes = self._progress.awaited.copy()  # the threads of the attempts change it
        cause = causes[-1] if causes else "timeout"
        return DnsTimeout(cause) if cause == AWAITS_DNS else TimeoutError(cause)

    def close(self) -> None:
        """Pass the connections that no caller has taken to ``spare``, also those that are made later."""
        with self._lock:
            self._is_closed = True
            attempts = self._unclaimed
            self._unclaimed = {}
        self._discard(attempts)

    def _await_first(self, attempts: dict[Future[T], float], connect: Callable[[float], T], deadline: float) -> T:
        """Start attempts as needed, and return the connection of the first one that ends, or raise its error.

        ``attempts`` maps each attempt to the time when it began. This method changes it in place, and leaves in it the
        attempts that the next caller can use.
        """
        while True:
            ended = [attempt for attempt in attempts if attempt.done()]
            if ended:
                break
            now = monotonic()
            pause = self._patience.reconnect
            if not attempts:
                # Start a first attempt even if the deadline has passed: the next caller can use its connection.
                attempts[self._start_attempt(connect, now, pause)] = now
            elif now >= deadline:
                raise self.timeout_error()
            elif now >= self._next_attempt_at(attempts, pause):
                # The running attempts may have reached a frozen server, so start another one beside them.
                attempts[self._start_attempt(connect, now, pause)] = now

            wake_at = min(deadline, self._next_attempt_at(attempts, pause))
            wait(attempts, wake_at - now, FIRST_COMPLETED)

        # Take the newest success. If all have failed, take the newest failure.
        succeeded = [attempt for attempt in ended if not attempt.exception()]
        candidates = succeeded or ended
        best = max(candidates, key=lambda attempt: attempts[attempt])
        del attempts[best]
        connection = best.result()  # if this raises, the other attempts go on for the next caller
        self._discard(attempts)
        return connection

    def _start_attempt(self, connect: Callable[[float], T], now: float, pause: float) -> Future[T]:
        self._progress.sockets = WeakSet()  # data that the server sent to older attempts no longer counts
        return in_thread(self._run_attempt, connect, now + self._attempt_timeout(pause))

    def _attempt_timeout(self, pause: float) -> float:
        """Return the seconds after which an attempt is given up."""
        return _PAUSES_PER_ATTEMPT * pause

    def _next_attempt_at(self, attempts: dict[Future[T], float], pause: float) -> float:
        """Return when to start another attempt: one pause after the newest began, or last got data from the server.

        A server that answers a login slowly is alive, and a second login would only add to its load.
        """
        began = max(attempts.values())
        active_at = max(began, self._progress.heard_at())
        return min(active_at, began + _MOST_EXTRA_PAUSES * pause) + pause

    def _run_attempt(self, connect: Callable[[float], T], deadline: float) -> T:
        with recording_progress(self._progress):
            return connect(deadline)

    def _discard(self, attempts: dict[Future[T], float]) -> None:
        """Empty ``attempts``. Each connection that they have made, or still make, goes to ``spare``."""
        while attempts:
            attempt, _ = attempts.popitem()
            attempt.add_done_callback(self._pass_to_spare)

    def _pass_to_spare(self, attempt: Future[T]) -> None:
        if not attempt.exception():
            self._spare(attempt.result())


def _is_useless[T](attempt: Future[T], is_open: Callable[[T], bool]) -> bool:
    """Return whether an attempt has failed, or its connection has been closed since."""
    if not attempt.done():
        return False
    if attempt.exception():
        return True
    return not is_open(attempt.result())
