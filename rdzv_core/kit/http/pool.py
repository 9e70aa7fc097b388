"""Keeps connections for later requests."""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager

from rdzv_core.kit.forks import PerProcess
from rdzv_core.kit.http.connection import Connection


class _Held:
    def __init__(self) -> None:
        self.lock = threading.Lock()
        self.idle: list[Connection] = []
        self.lent: set[Connection] = set()


class Pool:
    """The connections to one server. Thread-safe. A forked child opens its own.

    Args:
        connect: Takes a deadline, and opens a connection.
    """

    def __init__(self, connect: Callable[[float], Connection]) -> None:
        self._connect = connect
        self._held = PerProcess(_Held)
        self._is_closed = False

    def take(self, deadline: float) -> Connection:
        """Return an idle connection, or a new one, which the caller must close. For a watch."""
        self._check_open()
        held = self._held.get()
        with held.lock:
            while held.idle:
                if (connection := held.idle.pop()).is_reusable():
                    return connection
                connection.close()
        return self._connect(deadline)

    @contextmanager
    def borrow(self, deadline: float) -> Iterator[Connection]:
        """Lend a connection for a ``with`` block. An error in the block closes it."""
        held, connection, has_worked = self._held.get(), self.take(deadline), False
        try:
            with held.lock:
                self._check_open()
                held.lent.add(connection)
            yield connection
            has_worked = True
        finally:
            with held.lock:
                held.lent.discard(connection)
                if has_worked and not self._is_closed:
                    held.idle.append(connection)
                else:
                    connection.close()

    def close_idle(self) -> None:
        """Close the idle connections. Call it when one has failed: the others may be dead too."""
        held = self._held.get()
        with held.lock:
            while held.idle:
                held.idle.pop().close()

    def close(self) -> None:
        """Close the idle connections, interrupt the lent ones, and lend no more."""
        held = self._held.get()
        with held.lock:
            self._is_closed = True
            for connection in held.lent:
                connection.interrupt()
        self.close_idle()

    def _check_open(self) -> None:
        if self._is_closed:
            raise ConnectionAbortedError("this client is closed")
