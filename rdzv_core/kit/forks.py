"""Gives a child of ``fork()`` its own connections.

A child shares its parent's sockets, so each could read the answer to the other's request. It also inherits locks that
may be held, but not the threads that would release them.
"""

from __future__ import annotations

import os
import threading
from collections.abc import Callable

__all__ = ["PerProcess"]


class PerProcess[T]:
    """Holds one value for each process. Put connections, locks and threads into that value. Thread-safe.

    A child never frees the value of its parent, so no destructor there ends a connection that the parent uses.

    Args:
        make: Makes the value, at the first ``get()`` in each process.
    """

    def __init__(self, make: Callable[[], T]) -> None:
        self._make = make
        self._values: dict[int, T] = {}
        self._making: dict[int, threading.Lock] = {}  # one for each process: the parent's may be held at a fork

    def get(self) -> T:
        """Return the value of this process."""
        pid = os.getpid()
        if pid not in self._values:
            with self._making.setdefault(pid, threading.Lock()):
                if pid not in self._values:  # another thread may have made it meanwhile
                    self._values[pid] = self._make()
        return self._values[pid]

    def peek(self) -> T | None:
        """Return the value of this process, or None if it has not made one."""
        return self._values.get(os.getpid())
