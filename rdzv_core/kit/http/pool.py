"""Keeps connections for later requests."""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager

from rdzv_core.kit.forks import PerProcess
from rdzv_core.kit.http.connection import Connection
from rdzv_core.kit.patience import Connector, Patience


class _Held:
    def __init__(self, connector: Connector[Connection] | None) -> None:
        self.connector = connector
        self.lock = threading.Lock()
        self.idle: list[Connection] = []
        self.late: list[Connection] = []
        self.lent: set[Connection] = set()


class Pool:
    """The connections to one server. Thread-safe. A forked child opens its own.

    Args:
        connect: Takes a deadline, and opens a connection.
        patience: With it, connections are made in the background, and outlive a request that is late. The next
            request waits for the late answer. Give it to the connections too.
    """

    def __init__(self, connect: Callable[[float], Connection], patience: Patience | None = None) -> None:
        self._connect = connect
        self._held = PerProcess(lambda: _Held(None if patience is None else Connector(patience, self._keep)))
        self._is_closed = False

    def take(self, deadline: float) -> Connection:
        """Return an idle connection, or a new one, which the caller must close. For a watch."""
        self._check_open()
        held = self._held.get()
        self._await_late(held, deadline)
        return self._take_idle(held) or self.open(deadline)

    def take_spare(self, deadline: float) -> Connection:
        """Like ``take``, but leave a connection for requests. If a firewall forgets both, a request shows that."""
        held = self._held.get()
        with held.lock:
            has_spare = bool(held.idle) and len(held.idle) + len(held.lent) + len(held.late) > 1
        return (self._take_idle(held) if has_spare else None) or self.open(deadline)

    def open(self, deadline: float) -> Connection:
        """Return a new connection, which the caller must close."""
        if (connector := self._held.get().connector) is None:
            return self._connect(deadline)
        return connector.take(self._connect, deadline, is_open=Connection.is_reusable)

    @contextmanager
    def borrow(self, deadline: float) -> Iterator[Connection]:
        """Lend a connection for a ``with`` block. An error in the block closes it, unless the answer is only late."""
        with self._lending(self._held.get(), connection := self.take(deadline)):
            yield connection

    def close_idle(self) -> None:
        """Close the idle connections. Call it when one has failed: the others may be dead too."""
        held = self._held.get()
        with held.lock:
            while held.idle:
                held.idle.pop().close()

    def close_late(self) -> None:
        """Give the late answers up. Call it when another server has done the work, so that this one cancels it."""
        held = self._held.get()
        with held.lock:
            while held.late:
                held.late.pop().close()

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

    def _keep(self, connection: Connection) -> None:
        held = self._held.get()
        with held.lock:
            if self._is_closed:
                connection.close()
            else:
                held.idle.append(connection)

    def _take_idle(self, held: _Held) -> Connection | None:
        with held.lock:
            while held.idle:
                if (connection := held.idle.pop()).is_reusable():
                    return connection
                connection.close()
        return None

    def _await_late(self, held: _Held, deadline: float) -> None:
        with held.lock:
            if not held.late:
                return
            connection = held.late.pop(0)
        with self._lending(held, connection):
            if not connection.drop_late_answer(deadline):
                connection.close()
                self.close_idle()  # the others may be dead too
                self.close_late()

    @contextmanager
    def _lending(self, held: _Held, connection: Connection) -> Iterator[None]:
        has_worked = False
        try:
            with held.lock:
                self._check_open()
                held.lent.add(connection)
            yield
            has_worked = True
        finally:
            with held.lock:
                held.lent.discard(connection)
                if has_worked and not self._is_closed:
                    held.idle.append(connection)
                elif connection.is_late and held.connector is not None and not self._is_closed:
                    held.late.append(connection)
                else:
                    connection.close()

    def _check_open(self) -> None:
        if self._is_closed:
            raise ConnectionAbortedError("this client is closed")
