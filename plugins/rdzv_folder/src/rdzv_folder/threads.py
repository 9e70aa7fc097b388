"""Threads for file operations. These have no timeout, and a mount that hangs blocks them for ever."""

from __future__ import annotations

import threading
from collections.abc import Callable
from concurrent.futures import Future
from contextlib import suppress
from queue import SimpleQueue
from typing import Any


class Threads:
    """Like ``ThreadPoolExecutor``, but works during ``atexit``, and a blocked thread does not keep the process."""

    def __init__(self, most: int) -> None:
        self._most = most
        self._calls: SimpleQueue[tuple[Callable[[], Any], Future[Any]] | None] = SimpleQueue()
        self._lock = threading.Lock()
        self._started = 0
        self._unfinished = 0
        self._is_closed = False

    def submit[T](self, call: Callable[[], T]) -> Future[T]:
        """Make the call in one of the threads."""
        future: Future[T] = Future()
        with self._lock:
            if self._is_closed:
                future.set_exception(OSError("this backend was closed"))
                return future

            self._unfinished += 1
            self._calls.put((call, future))
            threads_needed = min(self._unfinished, self._most)
            if self._started < threads_needed:
                with suppress(RuntimeError):  # if no thread can be started, the call waits for one that exists
                    threading.Thread(target=self._work, name="rdzv-folder", daemon=True).start()
                    self._started += 1
        return future

    def _work(self) -> None:
        while task := self._calls.get():  # close() puts None
            call, future = task
            # This marks the future as running, unless the caller has timed out and cancelled it.
            is_wanted = future.set_running_or_notify_cancel()
            if is_wanted:
                try:
                    future.set_result(call())
                except Exception as error:
                    future.set_exception(error)
            with self._lock:
                self._unfinished -= 1

        self._calls.put(None)  # close() has put only one None, so pass it on to the next thread

    def close(self) -> None:
        """Let the threads end after the calls that were submitted."""
        with self._lock:
            self._is_closed = True
            self._calls.put(None)
