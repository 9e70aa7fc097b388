"""Passes events to hooks in a thread of its own, so that a slow hook cannot delay a keep-alive."""

from __future__ import annotations

import atexit
import logging
import queue
import threading
from collections.abc import Callable
from functools import partial
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from rdzv_core.events import Event

__all__ = ["Background"]

log = logging.getLogger(__name__)

LIMIT = 1000
"""The most events that wait for a slow hook; further ones are dropped."""
_AT_EXIT = 1.0  # seconds that the process waits for hooks at its end


class Background:
    """A sink that returns at once, and passes events to ``sink``, which must not raise, in a daemon thread."""

    def __init__(self, sink: Callable[..., None]) -> None:
        self._sink = sink
        self._queue: queue.Queue[Callable[[], None]] = queue.Queue(LIMIT)
        self._lock = threading.Lock()
        self._changed = threading.Condition()  # guards _unfinished
        self._unfinished = 0  # events that drain() waits for; gevent's Queue does not show this count
        self._thread: threading.Thread | None = None
        self._has_dropped = False

    def __call__(self, event: Event, *arguments: object) -> None:
        """Queue ``event`` with further arguments for the sink, or drop it if the queue is full."""
        with self._lock:
            if self._thread is None or not self._thread.is_alive():  # it is not alive in a forked child
                self._start_thread()

        try:
            with self._changed:
                self._queue.put_nowait(partial(self._sink, event, *arguments))
                self._unfinished += 1
        except queue.Full:
            if not self._has_dropped:
                self._has_dropped = True
                log.warning("Event hooks are too slow: dropping %s and later events.", event.name)

    def drain(self, timeout: float) -> bool:
        """Wait up to ``timeout`` seconds until the queue is empty. Return whether it is."""
        with self._changed:
            return self._changed.wait_for(lambda: not self._unfinished, timeout)

    def _start_thread(self) -> None:
        # Begin with a new queue, so that a forked child does not pass on the events of its parent.
        self._queue = queue.Queue(LIMIT)
        self._changed = threading.Condition()
        self._unfinished = 0

        self._thread = threading.Thread(target=self._feed, name="rdzv-event-hooks", daemon=True)
        self._thread.start()
        atexit.register(self.drain, _AT_EXIT)

    def _feed(self) -> None:
        while True:
            pass_on = self._queue.get()
            pass_on()
            with self._changed:
                self._unfinished -= 1
                self._changed.notify_all()
