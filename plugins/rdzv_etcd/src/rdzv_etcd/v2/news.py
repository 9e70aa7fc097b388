"""Watches a directory in one thread, for all calls that wait.

The v2 API returns one event per request, and python-etcd cannot interrupt a request. So one thread requests event after
event, and the calls wait for that thread.
"""

from __future__ import annotations

import threading
from contextlib import suppress
from functools import partial
from typing import Any

from rdzv_core.errors import RendezvousConnectionError

from .access import Access, checked

_LONGEST_ASK = 30.0
_PAUSE = 0.5


class News:
    """Counts the events in a directory. The thread starts at the first :meth:`mark`."""

    def __init__(self, access: Access, directory: str) -> None:
        self._access = access
        self._directory = directory
        self.is_closed = False
        self._changed = threading.Condition()
        self._listens = False
        self._count = 0
        self._has_lost_leader = False

    def mark(self) -> int:
        """Return the number of events so far. Call it before a read, then :meth:`wait` after it.

        Raises:
            RendezvousConnectionError: The directory cannot be watched.
        """
        with self._changed:
            if not self._listens and not self.is_closed:
                index = self._present_index()
                self._listens = True
                threading.Thread(target=self._listen, args=(index,), name="rdzv-etcd-v2", daemon=True).start()
            return self._count

    def wait(self, mark: int, timeout: float) -> bool:
        """Wait for an event after ``mark``. False after ``timeout`` seconds, or when closed."""
        with self._changed:
            happened = self._changed.wait_for(lambda: self.is_closed or self._count != mark, max(timeout, 0))
            return happened and not self.is_closed

    def take_lost_leader(self) -> bool:
        """Whether the run has lost a leader since the last call."""
        with self._changed:
            has_lost, self._has_lost_leader = self._has_lost_leader, False
        return has_lost

    def close(self) -> None:
        """Wake all waiting calls. The thread ends after its current request."""
        with self._changed:
            self.is_closed = True
            self._changed.notify_all()

    def _present_index(self) -> int:
        import etcd

        def read(client: Any) -> int:
            try:
                return int(client.read(self._directory).etcd_index)
            except etcd.EtcdKeyNotFound as absent:
                return int((absent.payload or {}).get("index", 0))

        return self._access.call("listen to the run", read)

    def _listen(self, index: int) -> None:
        import etcd

        while not self.is_closed:
            try:
                event = self._access.call("listen to the run", partial(self._next, index + 1), blocks=True)
            except etcd.EtcdEventIndexCleared as cleared:
                index = int((cleared.payload or {}).get("index", index))
                self._happened()
            except RendezvousConnectionError:
                with self._changed:
                    self._changed.wait_for(lambda: self.is_closed, _PAUSE)
                with suppress(RendezvousConnectionError):
                    index = self._present_index()
                self._happened()
            else:
                if event is not None:
                    index = event.modifiedIndex
                    gone = event.action in ("delete", "expire", "compareAndDelete")
                    self._happened(leader_lost=gone and event.key.endswith("/leader"))

    def _next(self, index: int, client: Any) -> Any:
        import etcd

        if self.is_closed:  # it may have closed since the last try
            return None
        try:
            return checked(
                client.read(self._directory, wait=True, waitIndex=index, recursive=True, timeout=_LONGEST_ASK)
            )
        except etcd.EtcdWatchTimedOut:
            return None

    def _happened(self, *, leader_lost: bool = False) -> None:
        with self._changed:
            self._count += 1
            self._has_lost_leader |= leader_lost
            self._changed.notify_all()
