"""Keeps connections for later requests, also those whose request has timed out, since the answer may still come.

If a request gets no answer, either its connection is dead or the server is busy. To find out which, the pool keeps the
connection, and tries a new one beside it. If the old connection gets its answer, both stay in use. If the new one gets
an answer first, the old one was dead. Each TLS handshake adds to the server's load, so these tries become rarer while
nothing answers.

A connection of the pool is in one of four states:

* ready for a request.
* in use by a thread.
* *late*: its request has timed out. The next caller waits for that answer before it sends a request of its own.
* *silent*: late for longer than ``Patience`` allows. It is kept in case the answer still comes.

The connection of a watch leaves the pool.

A pool without a ``Patience`` closes a connection whose request times out. A pool with one has a ``Connector``, which
makes connections in the background.
"""

from __future__ import annotations

import math
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import Future
from contextlib import ExitStack, contextmanager
from time import monotonic

from rdzv_core.kit.forks import PerProcess
from rdzv_core.kit.http.connection import Connection
from rdzv_core.kit.patience import Connector, Patience

_SLOWER = 4
"""A slow server may take this many times as long for its next answer."""

_GROWTH_IF_BALANCED = 2
"""Behind a load balancer, each pause between two handshakes multiplies the whole wait only by this."""

_OVERTAKING_MARGIN = 2 * _SLOWER
"""In units of a slow answer's duration: twice what the next answer may take. The factor 2 is only a margin."""

_LONGEST_PAUSE = 12
"""The limit of the pause between two handshakes, in units of ``shortest_silence``: a minute by default.

It is twice that if the server has been slow.
"""

_SLOW_ANSWER_MEMORY = 60.0
"""Seconds for which a slow answer counts."""

_MOST_SILENT = 4
"""How many silent connections are kept for their answers."""

_CHECK_INTERVAL = 0.1
"""Seconds between two checks of the silent connections, while a caller waits."""


class _State:
    """What a pool has in one process."""

    def __init__(self, patience: Patience | None, keep: Callable[[Connection], None]) -> None:
        self.connector = None if patience is None else _HandshakeConnector(patience, keep, self)
        self.connecting = threading.Lock()  # else each thread would start attempts of its own
        self.reading = threading.Lock()  # held by the thread that waits for late answers

        self.lock = threading.Condition()  # guards what follows
        self.idle: list[Connection] = []
        self.late: list[Connection] = []  # their request has timed out, and the next caller waits for the answer
        self.silent: list[Connection] = []  # late for so long that they may be dead; oldest first
        self.in_use: set[Connection] = set()
        self.answered_up_to = -math.inf  # when the newest of all answered requests was sent
        self.slow_seconds = 0.0  # what a recent slow answer or handshake took; 0 if the server is fast
        self.slow_at = -math.inf  # when that was measured

    def next_handshake_at(self, patience: Patience, first_pause: float, *tried_at: float) -> float:
        """Return when to make the next handshake. The longer the server has not answered, the longer the pause.

        Args:
            patience: The time limits.
            first_pause: The shortest pause, in seconds.
            tried_at: When the earlier tries began that have had no answer.
        """
        with self.lock:
            # A request counts as unanswered only if it is newer than the newest one that the server has answered.
            sent_at = [connection.asked_at for connection in (*self.silent, *self.in_use)]
            unanswered = [at for at in sent_at if at > self.answered_up_to]
        waiting_since = min([*tried_at, *unanswered])
        last_try = max(tried_at)
        waited = last_try - waiting_since

        # Each pause multiplies the whole wait by `growth`, so the tries come after 5 s, 20 s, 80 s, for example.
        # Behind a load balancer they come more often, because the next try may reach a better server.
        growth = _GROWTH_IF_BALANCED if patience.is_balanced else _SLOWER
        uncapped_pause = (growth - 1) * waited  # so that waited + pause = growth * waited
        longest = _LONGEST_PAUSE * patience.shortest_silence
        growing_pause = min(uncapped_pause, longest)

        # A server that has been slow recently may only be busy, and gets the time that its next answer may need.
        longest_for_slow_server = 2 * longest
        pause_for_slow_server = min(_SLOWER * self.slow_seconds, longest_for_slow_server)
        return last_try + max(first_pause, growing_pause, pause_for_slow_server)


class _HandshakeConnector(Connector[Connection]):
    """Makes fewer and longer attempts than its base class, to spare a busy server.

    An attempt keeps waiting if the host has accepted the TCP connection, but has not answered the TLS handshake yet.
    """

    def __init__(self, patience: Patience, keep: Callable[[Connection], None], state: _State) -> None:
        super().__init__(patience, keep)
        self._state = state

    def _attempt_timeout(self, pause: float) -> float:
        return 2 * _LONGEST_PAUSE * pause

    def _next_attempt_at(self, attempts: dict[Future[Connection], float], pause: float) -> float:
        next_handshake_at = self._state.next_handshake_at(self._patience, pause, *attempts.values())
        return max(super()._next_attempt_at(attempts, pause), next_handshake_at)


class Pool:
    """The connections to one server. Thread-safe. A forked child opens its own.

    Args:
        connect: Takes a deadline, and opens a connection.
        patience: With it, connections are made in the background, and outlive a request that is late. The next
            request waits for the late answer. Give it to the connections too.

    Attributes:
        losses: How often a connection with a late request was found dead. Watches may be dead too then.
    """

    def __init__(self, connect: Callable[[float], Connection], patience: Patience | None = None) -> None:
        self._connect = connect
        self._patience = patience or Patience(math.inf)
        self._state = PerProcess(lambda: _State(patience, self._keep))
        self._is_closed = False
        self.losses = 0

    @property
    def is_silent(self) -> bool:
        """A request has had no answer for too long, and no later one has been answered."""
        state = self._state.get()
        with state.lock:
            return any(silent.asked_at > state.answered_up_to for silent in state.silent)

    def take(self, deadline: float) -> Connection:
        """Return an idle connection, or a new one, which the caller must close. For a watch."""
        state = self._state.get()
        connection = self._lend(state, deadline)
        with state.lock:
            state.in_use.remove(connection)
        return connection

    def take_spare(self, deadline: float) -> Connection:
        """Like ``take``, but leave one connection in the pool for requests.

        If a firewall then drops both connections, the next request fails, and so reveals that the watch is dead too.
        """
        state = self._state.get()
        return self._take_spare(state) or self._open(state, deadline, self._take_spare)

    def open(self, deadline: float) -> Connection:
        """Return a new connection, which the caller must close."""
        return self._open(self._state.get(), deadline, take_existing=lambda _: None)

    @contextmanager
    def borrow(self, deadline: float) -> Iterator[Connection]:
        """Lend a connection for a ``with`` block.

        An error in the block closes the connection. But if its request has only timed out, a pool with ``patience``
        keeps it as *late*, and the next caller waits for that answer.
        """
        state = self._state.get()
        connection = self._lend(state, deadline)
        previous_request_at = connection.asked_at

        has_worked = False
        try:
            self._check_open()  # a close() during _lend() has not interrupted this connection, which was not in use yet
            yield connection
            has_worked = True
            has_sent_request = connection.asked_at > previous_request_at
            if has_sent_request:
                self._note_answer(state, connection)
        finally:
            self._take_back(state, connection, has_worked=has_worked, if_late=state.late)

        if state.silent:  # the server has answered here, which may show that the silent connections are dead
            self._check_silent(state)

    def close_idle(self) -> None:
        """Close the idle connections. Call it when a connection has broken, because the others may be dead too.

        Do not call it for an answer that is only late.
        """
        state = self._state.get()
        with state.lock:
            _close_all(state.idle)

    def close_late(self) -> None:
        """Abandon the late answers. Call it when another server has done the work, so that this one cancels it."""
        state = self._state.get()
        with state.lock:
            _close_all(state.late)
            _close_all(state.silent)
            state.lock.notify_all()

    def close(self) -> None:
        """Close the pool's connections, and lend no more. One in use is only interrupted: its thread closes it.

        Those from ``take``, ``take_spare`` and ``open``, such as a watch's, stay open: their callers must close them.
        """
        state = self._state.get()
        with state.lock:
            self._is_closed = True
            for connection in state.in_use:
                connection.interrupt()

        if state.connector is not None:
            state.connector.close()
        self.close_idle()
        self.close_late()

    # --- new and idle connections

    def _lend(self, state: _State, deadline: float) -> Connection:
        """Return an idle or a new connection, and count it as in use.

        If earlier requests have timed out and are still unanswered (``late`` or ``silent``), first wait until a
        connection is usable or it is time for a new one. Other threads queue behind this one.
        """
        self._check_open()
        with ExitStack() as locks:
            # Send nothing while an answer is late: more requests would make an overloaded server worse. A connection
            # whose late answer another thread reads now is in neither list, but that thread holds `reading`.
            is_answer_overdue = state.late or state.silent or state.reading.locked()
            if is_answer_overdue:
                # Keep the lock until this thread has its connection. Other threads wait behind it.
                reading = _holding(state.reading, self._extend(deadline), lambda: TimeoutError("timed out"))
                locks.enter_context(reading)
                self._await_late(state, deadline)
                self._await_silent(state, deadline)

            connection = self._take_idle(state)
            if connection is None:
                connection = self._open(state, deadline, self._take_idle)
            with state.lock:
                state.in_use.add(connection)
            return connection

    def _open(self, state: _State, deadline: float, take_existing: Callable[[_State], Connection | None]) -> Connection:
        """Return a new connection, or one that ``take_existing`` finds in the pool.

        If the pool connects in the background, one thread at a time waits for that, and asks ``take_existing`` first.
        """
        if state.connector is None:  # without patience, nothing connects in the background
            return self._connect(deadline)

        with _holding(state.connecting, deadline, state.connector.timeout_error):
            connection = take_existing(state)  # one may have come free while this thread waited for the lock
            if connection is None:
                connection = state.connector.take(self._connect, deadline, is_open=Connection.is_reusable)
                self._note_speed(state, connection)
            return connection

    def _keep(self, connection: Connection) -> None:
        """Take in a connection that was made in the background, and that no caller needed."""
        state = self._state.get()
        with state.lock:
            if self._is_closed:
                connection.close()
            else:
                state.idle.append(connection)

    def _trusted_idle(self, state: _State) -> list[Connection]:
        """Return the idle connections that have received data since the requests on all silent ones were sent.

        The other idle connections may have died together with the silent ones.
        """
        return [idle for idle in state.idle if all(idle.heard_at > silent.asked_at for silent in state.silent)]

    def _take_idle(self, state: _State) -> Connection | None:
        """Remove and return the idle connection that was used last. Drop those that the server has closed."""
        with state.lock:
            for connection in reversed(self._trusted_idle(state)):
                state.idle.remove(connection)
                if connection.is_reusable():
                    return connection
                connection.close()
        return None

    def _take_spare(self, state: _State) -> Connection | None:
        """Like ``_take_idle``, but never take the only connection of the pool."""
        with state.lock:
            connections = len(state.idle) + len(state.in_use) + len(state.late) + len(state.silent)
            return self._take_idle(state) if connections > 1 else None

    def _take_back(self, state: _State, connection: Connection, *, has_worked: bool, if_late: list[Connection]) -> None:
        """Take back a connection: keep it as idle, append it to ``if_late`` if its answer is late, or close it."""
        with state.lock:
            state.in_use.discard(connection)
            if self._is_closed:
                connection.close()
            elif has_worked:
                state.idle.append(connection)
            elif connection.is_late and state.connector is not None:  # only a pool with patience awaits late answers
                if_late.append(connection)
            else:
                connection.close()
            state.lock.notify_all()

    def _note_answer(self, state: _State, connection: Connection) -> None:
        with state.lock:
            state.answered_up_to = max(state.answered_up_to, connection.asked_at)
            self._note_speed(state, connection)

    def _note_speed(self, state: _State, connection: Connection) -> None:
        """Record whether the connection's last answer, or its handshake, was slow."""
        now = monotonic()
        is_slow = connection.took > self._patience.timeout / 2  # it has used up over half of the usual wait
        seconds = connection.took if is_slow else 0.0

        # Even a busy server answers some requests fast. So an answer that took less than half as long as the recorded
        # slow one replaces that record only when the record is old.
        is_about_as_slow = seconds >= state.slow_seconds / 2
        if is_about_as_slow or now > state.slow_at + _SLOW_ANSWER_MEMORY:
            state.slow_seconds = seconds
            state.slow_at = now

    # --- late answers

    def _await_late(self, state: _State, deadline: float) -> None:
        """Wait for the answers to requests that have timed out, until one of their connections can be used again.

        Also return when none is left to wait for: each has broken, or is so overdue that it has moved to
        ``state.silent``.
        """
        while True:
            with state.lock:
                if not state.late:
                    return
                self._check_open()
                connection = state.late.pop(0)
                state.in_use.add(connection)  # so that close() interrupts the wait

            is_idle = self._read_late_answer(state, connection, deadline)
            if is_idle:
                return

            is_broken = not connection.is_late  # a connection that is only silent stays late
            if is_broken:
                self._drop_dead(state, connection)

    def _read_late_answer(self, state: _State, connection: Connection, deadline: float) -> bool:
        """Wait for the answer to a connection's timed-out request. Return whether the connection is idle now.

        The connection counts as in use when this begins. Afterwards it is back in the pool, or closed.
        """
        has_worked = False
        # drop_late_answer() raises if this caller runs out of time first. The connection then stays late, and the next
        # caller waits for it. If it returns without the answer, Patience has given up, and the connection is silent.
        if_late = state.late
        try:
            has_worked = connection.drop_late_answer(deadline)
            if_late = state.silent
            if has_worked:
                self._note_answer(state, connection)
        finally:
            self._take_back(state, connection, has_worked=has_worked, if_late=if_late)
        return has_worked

    def _await_silent(self, state: _State, deadline: float) -> None:
        """While answers are long overdue (``silent``), wait for a usable connection, or until it is time for a new one.

        An idle connection is usable only if it has received data since those requests were sent. Otherwise it may be
        dead.
        """
        with state.lock:
            self._check_silent(state)
            while state.silent and not self._trusted_idle(state):
                until_next_try = self._next_try_at(state) - monotonic()
                if until_next_try <= 0:
                    break  # the caller opens the new connection
                until_deadline = self._extend(deadline) - monotonic()
                if until_deadline <= 0:
                    raise TimeoutError("timed out")

                state.lock.wait(min(until_next_try, until_deadline, _CHECK_INTERVAL))
                self._check_silent(state)
            self._check_open()

    def _next_try_at(self, state: _State) -> float:
        """Return when to open a new connection beside the silent ones, whose answers are long overdue.

        With TLS there is a pause first, because each handshake adds to the load of a server that may only be busy.
        """
        newest = state.silent[-1]
        if not newest.has_tls:
            return -math.inf  # at once: without a handshake, it costs the server little

        heard_at = [connection.heard_at for connection in (*state.in_use, *state.late)]
        tried_at = max([newest.asked_at, *heard_at])
        return state.next_handshake_at(self._patience, self._patience.silence, tried_at)

    def _check_silent(self, state: _State) -> None:
        """Look at the connections whose answers are long overdue, without waiting.

        Make those idle whose answer has come. Close those that are dead, and the oldest beyond ``_MOST_SILENT``.
        """
        with state.lock:
            while len(state.silent) > _MOST_SILENT:
                oldest = state.silent.pop(0)
                oldest.close()
                self.losses += 1

            for connection in state.silent.copy():
                if connection.drop_arrived_answer():
                    state.silent.remove(connection)
                    self._note_answer(state, connection)
                    state.idle.append(connection)

            # A silent connection is dead if the server has answered a later request on another one. But a busy server
            # may answer out of order, so that request must be later by a margin that is well above the server's delay.
            margin = max(self._patience.timeout, _OVERTAKING_MARGIN * state.slow_seconds)
            overtaken_up_to = state.answered_up_to - margin
            for connection in state.silent.copy():
                is_broken = not connection.is_late  # drop_arrived_answer() leaves it late only after a timeout
                is_overtaken = connection.asked_at <= overtaken_up_to
                if is_broken or is_overtaken:
                    state.silent.remove(connection)
                    self._drop_dead(state, connection)

    def _drop_dead(self, state: _State, dead: Connection) -> None:
        """Close a dead connection, and the idle ones that may have died with it: those not heard since its request."""
        with state.lock:
            self.losses += 1
            dead.close()
            for idle in state.idle:
                if idle.heard_at <= dead.asked_at:
                    idle.close()
            state.idle = [idle for idle in state.idle if idle.heard_at > dead.asked_at]

    def _extend(self, deadline: float) -> float:
        """Return the deadline, or the later one that the caller has set with ``waiting_until``."""
        return max(deadline, self._patience.end)

    def _check_open(self) -> None:
        if self._is_closed:
            raise ConnectionAbortedError("this client is closed")


def _close_all(connections: list[Connection]) -> None:
    """Close the connections, and empty the list."""
    while connections:
        connections.pop().close()


@contextmanager
def _holding(lock: threading.Lock, deadline: float, make_error: Callable[[], TimeoutError]) -> Iterator[None]:
    """Hold a lock for a ``with`` block. Raise if it is not free by the deadline."""
    seconds = max(deadline - monotonic(), 0.0)
    if not lock.acquire(timeout=min(seconds, threading.TIMEOUT_MAX)):
        raise make_error()
    try:
        yield
    finally:
        lock.release()
