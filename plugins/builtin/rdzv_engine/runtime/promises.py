"""Lets a user's thread wait for an answer of the session, the node's state machine, which runs in other threads."""

from __future__ import annotations

import math
import threading
import time

WAKE_SECONDS = 0.5
"""Seconds that the main thread blocks at a time."""

LONGEST_BLOCK = 3600.0
"""The same for other threads. A lock does not accept a timeout of any length."""


class Reply[T]:
    """A promise for one waiting thread. Unlike with a ``Future``, that thread holds no lock that the session needs."""

    def __init__(self) -> None:
        self._outcome: T | Exception | None = None
        self._pending = threading.Lock()  # locked until the answer comes
        self._pending.acquire()

    def done(self) -> bool:
        """Whether the session has answered."""
        return self._outcome is not None

    def set_result(self, outcome: T | Exception) -> None:
        """Wake the thread."""
        self._outcome = outcome
        self._pending.release()

    set_exception = set_result

    def wait(self, timeout: float) -> T | None:
        """Return the answer, or raise the error. Return None after ``timeout`` seconds.

        The main thread wakes every ``WAKE_SECONDS``, or Ctrl-C could be lost: if a signal arrives just before that
        thread blocks, Python runs the signal's handler only when the thread wakes.
        """
        is_main = threading.current_thread() is threading.main_thread()
        if timeout == math.inf and not is_main:
            # There is no deadline and no signal to wake for. Block until the answer is there; the loop is then skipped.
            self._pending.acquire()

        deadline = time.monotonic() + timeout
        longest_block = WAKE_SECONDS if is_main else LONGEST_BLOCK
        while self._outcome is None:
            seconds_left = deadline - time.monotonic()
            has_time = seconds_left > 0
            if not has_time:
                break
            self._pending.acquire(timeout=min(seconds_left, longest_block))

        if isinstance(self._outcome, Exception):
            raise self._outcome
        return self._outcome
