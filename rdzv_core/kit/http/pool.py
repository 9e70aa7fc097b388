"""Keeps connections for later requests.

A silent connection is dead, or its server is busy. Only an answer tells which. So the pool keeps it, and tries one new
connection beside it. If the old one answers, both serve on. If the new one answers first, the old ones were dead.
A TLS handshake adds to the server's load, so these tries become rarer while nothing answers.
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

_SLOWER = 4  # a slow server may take so many times as long for its next answer
_LONGEST = 12  # a pause between two tries grows to so many silences, and to twice that if the server has been slow
_MEMORY = 60.0  # seconds for which a slow answer counts
_MOST_SILENT = 4  # connections that are kept for their answers
_LOOK = 0.1  # seconds between two looks at them


class _Held:
    """What a pool has in one process."""

    def __init__(self, patience: Patience | None, keep: Callable[[Connection], None]) -> None:
        self.connector = None if patience is None else _Handshakes(patience, keep, self)
        self.connecting = threading.Lock()  # else each thread would start attempts of its own
        self.reading = threading.Lock()  # held by the thread that waits for late answers
        self.lock = threading.Condition()  # guards what follows
        self.idle: list[Connection] = []
        self.late: list[Connection] = []
        self.silent: list[Connection] = []  # late for too long, oldest first
        self.lent: set[Connection] = set()
        self.answered_at = -math.inf  # when the latest request was sent that has its answer
        self.slowness = 0.0  # seconds for a slow answer or handshake, of late
        self.slow_at = -math.inf

    def next_try_at(self, patience: Patience, first_pause: float, *tries: float) -> float:
        """Return when to make another handshake, after tries at these times. The longer it waits, the rarer."""
        with self.lock:
            unanswered = [one.asked_at for one in (*self.silent, *self.lent) if one.asked_at > self.answered_at]
        waited = max(tries) - min([*tries, *unanswered])
        grown = waited if patience.is_balanced else (_SLOWER - 1) * waited  # the next one may find a better server
        longest = _LONGEST * patience.shortest_silence
        return max(tries) + max(first_pause, min(grown, longest), min(_SLOWER * self.slowness, 2 * longest))


class _Handshakes(Connector[Connection]):
    """An attempt stays open if the host has accepted it, and TLS has not answered yet."""

    def __init__(self, patience: Patience, keep: Callable[[Connection], None], held: _Held) -> None:
        super().__init__(patience, keep)
        self._held = held

    def _life(self, pause: float) -> float:
        return 2 * _LONGEST * pause

    def _silent_at(self, attempts: dict[Future[Connection], float], pause: float) -> float:
        next_try_at = self._held.next_try_at(self._patience, pause, *attempts.values())
        return max(super()._silent_at(attempts, pause), next_try_at)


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
        self._held = PerProcess(lambda: _Held(patience, self._keep))
        self._is_closed = False
        self.losses = 0

    @property
    def is_silent(self) -> bool:
        """A request has had no answer for too long, and no later one has been answered."""
        held = self._held.get()
        with held.lock:
            return any(silent.asked_at > held.answered_at for silent in held.silent)

    def take(self, deadline: float) -> Connection:
        """Return an idle connection, or a new one, which the caller must close. For a watch."""
        connection = self._take(held := self._held.get(), deadline)
        with held.lock:
            held.lent.remove(connection)
        return connection

    def take_spare(self, deadline: float) -> Connection:
        """Like ``take``, but leave a connection for requests. If a firewall forgets both, a request shows that."""
        held = self._held.get()
        return self._take_spare(held) or self._open(held, deadline, self._take_spare)

    def open(self, deadline: float) -> Connection:
        """Return a new connection, which the caller must close."""
        return self._open(self._held.get(), deadline, lambda _: None)

    @contextmanager
    def borrow(self, deadline: float) -> Iterator[Connection]:
        """Lend a connection for a ``with`` block. An error in the block closes it, unless the answer is only late."""
        held, has_worked = self._held.get(), False
        connection = self._take(held, deadline)
        asked_before = connection.asked_at
        try:
            self._check_open()
            yield connection
            has_worked = True
            if connection.asked_at > asked_before:
                self._note_answer(held, connection)
        finally:
            self._take_back(held, connection, has_worked=has_worked, if_late=held.late)
        if held.silent:
            self._look_at_silent(held)

    def close_idle(self) -> None:
        """Close the idle connections. Call it when one has failed, not if it is late: the others may be dead too."""
        held = self._held.get()
        with held.lock:
            while held.idle:
                held.idle.pop().close()

    def close_late(self) -> None:
        """Abandon the late answers. Call it when another server has done the work, so that this one cancels it."""
        held = self._held.get()
        with held.lock:
            for connections in (held.late, held.silent):
                while connections:
                    connections.pop().close()
            held.lock.notify_all()

    def close(self) -> None:
        """Close the idle connections, interrupt the lent ones, and lend no more."""
        held = self._held.get()
        with held.lock:
            self._is_closed = True
            for connection in held.lent:
                connection.interrupt()
        if held.connector is not None:
            held.connector.close()
        self.close_idle()
        self.close_late()

    # --- new and idle connections

    def _take(self, held: _Held, deadline: float) -> Connection:
        """Return a connection that counts as lent."""
        self._check_open()
        with ExitStack() as turn:
            if held.late or held.silent or held.reading.locked():
                turn.enter_context(_holding(held.reading, self._latest(deadline), lambda: TimeoutError("timed out")))
                self._await_late(held, deadline)
                self._await_silent(held, deadline)
            connection = self._take_idle(held) or self._open(held, deadline, self._take_idle)
            with held.lock:
                held.lent.add(connection)
            return connection

    def _open(self, held: _Held, deadline: float, take_old: Callable[[_Held], Connection | None]) -> Connection:
        if held.connector is None:
            return self._connect(deadline)
        with _holding(held.connecting, deadline, held.connector.timeout_error):
            if (connection := take_old(held)) is None:  # one may have come free meanwhile
                connection = held.connector.take(self._connect, deadline, is_open=Connection.is_reusable)
                self._note_speed(held, connection)
            return connection

    def _keep(self, connection: Connection) -> None:
        held = self._held.get()
        with held.lock:
            if self._is_closed:
                connection.close()
            else:
                held.idle.append(connection)

    def _trusted(self, held: _Held) -> list[Connection]:
        """Return the idle connections that have been heard since the others fell silent."""
        return [idle for idle in held.idle if all(idle.heard_at > silent.asked_at for silent in held.silent)]

    def _take_idle(self, held: _Held) -> Connection | None:
        with held.lock:
            for connection in reversed(self._trusted(held)):
                held.idle.remove(connection)
                if connection.is_reusable():
                    return connection
                connection.close()
        return None

    def _take_spare(self, held: _Held) -> Connection | None:
        with held.lock:
            has_spare = len(held.idle) + len(held.lent) + len(held.late) + len(held.silent) > 1
            return self._take_idle(held) if has_spare else None

    def _take_back(self, held: _Held, connection: Connection, *, has_worked: bool, if_late: list[Connection]) -> None:
        with held.lock:
            held.lent.discard(connection)
            if has_worked and not self._is_closed:
                held.idle.append(connection)
            elif connection.is_late and held.connector is not None and not self._is_closed:
                if_late.append(connection)
            else:
                connection.close()
            held.lock.notify_all()

    def _note_answer(self, held: _Held, connection: Connection) -> None:
        with held.lock:
            held.answered_at = max(held.answered_at, connection.asked_at)
            self._note_speed(held, connection)

    def _note_speed(self, held: _Held, connection: Connection) -> None:
        now, seconds = monotonic(), connection.took if connection.took > self._patience.timeout / 2 else 0.0
        if seconds >= held.slowness / 2 or now > held.slow_at + _MEMORY:
            held.slowness, held.slow_at = seconds, now

    # --- late answers

    def _await_late(self, held: _Held, deadline: float) -> None:
        """Wait for one late answer, or until all their connections count as silent."""
        while True:
            with held.lock:
                if not held.late:
                    return
                self._check_open()
                held.lent.add(connection := held.late.pop(0))
            has_worked, if_late = False, held.late
            try:
                has_worked, if_late = connection.drop_late_answer(deadline), held.silent
                if has_worked:
                    self._note_answer(held, connection)
            finally:
                self._take_back(held, connection, has_worked=has_worked, if_late=if_late)
            if has_worked:
                return
            if not connection.is_late:
                self._lose(held, connection)

    def _await_silent(self, held: _Held, deadline: float) -> None:
        """Wait until the server has answered, or it is time to try another connection."""
        with held.lock:
            self._look_at_silent(held)
            while held.silent and not self._trusted(held) and (left := self._next_try_at(held) - monotonic()) > 0:
                if (own := self._latest(deadline) - monotonic()) <= 0:
                    raise TimeoutError("timed out")
                held.lock.wait(min(left, own, _LOOK))
                self._look_at_silent(held)
            self._check_open()

    def _next_try_at(self, held: _Held) -> float:
        if not (last := held.silent[-1]).has_tls:
            return -math.inf
        tried_at = max([last.asked_at, *(other.heard_at for other in (*held.lent, *held.late))])
        return held.next_try_at(self._patience, self._patience.silence, tried_at)

    def _look_at_silent(self, held: _Held) -> None:
        """Take the answers that have come, and close the connections that later requests have overtaken."""
        with held.lock:
            while len(held.silent) > _MOST_SILENT:
                held.silent.pop(0).close()
                self.losses += 1
            for connection in [*held.silent]:
                if connection.drop_arrived_answer():
                    held.silent.remove(connection)
                    self._note_answer(held, connection)
                    held.idle.append(connection)
            overtaken_before = held.answered_at - max(self._patience.timeout, 2 * _SLOWER * held.slowness)
            for connection in [*held.silent]:
                if not connection.is_late or connection.asked_at <= overtaken_before:
                    held.silent.remove(connection)
                    self._lose(held, connection)

    def _lose(self, held: _Held, dead: Connection) -> None:
        """Close a dead connection, and the idle ones that may have died with it."""
        with held.lock:
            self.losses += 1
            for connection in [dead, *(idle for idle in held.idle if idle.heard_at <= dead.asked_at)]:
                connection.close()
            held.idle = [idle for idle in held.idle if idle.heard_at > dead.asked_at]

    def _latest(self, deadline: float) -> float:
        return max(deadline, self._patience.end)

    def _check_open(self) -> None:
        if self._is_closed:
            raise ConnectionAbortedError("this client is closed")


@contextmanager
def _holding(lock: threading.Lock, deadline: float, error: Callable[[], TimeoutError]) -> Iterator[None]:
    if not lock.acquire(timeout=min(max(deadline - monotonic(), 0.0), threading.TIMEOUT_MAX)):
        raise error()
    try:
        yield
    finally:
        lock.release()
