"""Lets daemon threads leave torch before the interpreter ends.

At the exit, it asks each marked call to stop, and waits a short time for these calls to return.
"""

from __future__ import annotations

import atexit
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager

from rdzv_core.kit.forks import PerProcess

__all__ = ["calling_torch", "start_unless_exiting"]

EXIT_SECONDS = 2.0
"""Seconds that the exit waits for all threads together. A call to a frozen store may never return."""


@contextmanager
def calling_torch(stop: Callable[[], None] | None = None) -> Iterator[None]:
    """Mark a block in which a daemon thread calls torch, so that the exit of the process waits for it, for up to 2 s.

    That wait follows all functions of ``atexit``. A daemon thread that reaches such a block later sleeps until the
    process has ended.

    Args:
        stop: Makes the block end soon. The exiting thread calls it, so it must neither block nor raise.
    """
    blocks = _blocks.get()
    key = blocks.enter(stop)
    try:
        yield
    finally:
        blocks.leave(key)


def start_unless_exiting(thread: threading.Thread) -> None:
    """Start a thread, unless the exit has already stopped the blocks of :func:`calling_torch`.

    Use it for a thread that replaces a stopped one.

    Raises:
        RuntimeError: No thread can be started at present.
    """
    _blocks.get().start_unless_exiting(thread)


class _Blocks:
    """The blocks of :func:`calling_torch` that are running in one process."""

    def __init__(self) -> None:
        self._changed = threading.Condition()
        self._stop_by_key: dict[object, Callable[[], None] | None] = {}
        self._is_exiting = False

    def enter(self, stop: Callable[[], None] | None) -> object:
        """Add a block, and return its key for :meth:`leave`."""
        key = object()
        with self._changed:
            # A thread whose call was stopped may try again with a new connection, and nobody would wait for that.
            while self._is_exiting and threading.current_thread().daemon:
                self._changed.wait()
            self._stop_by_key[key] = stop
        return key

    def leave(self, key: object) -> None:
        with self._changed:
            del self._stop_by_key[key]
            self._changed.notify_all()

    def start_unless_exiting(self, thread: threading.Thread) -> None:
        with self._changed:  # start() returns when the thread runs, so the exit cannot overtake it
            if not self._is_exiting:
                thread.start()

    def end_all(self) -> None:
        """Admit no further block, stop those that run, and wait for them."""
        with self._changed:
            self._is_exiting = True
            stops = [stop for stop in self._stop_by_key.values() if stop is not None]

        for stop in stops:
            stop()

        with self._changed:
            self._changed.wait_for(lambda: not self._stop_by_key, EXIT_SECONDS)


_blocks = PerProcess(_Blocks)  # a child of fork() must not shut down the connections of its parent


class _AfterAtexit:
    """Ends all blocks after the last function of ``atexit``, because any such function may still use a backend.

    ``atexit`` cannot put a function last. But CPython frees these functions when all have run, and before it stops the
    daemon threads. So this object acts when it is freed, and only ``atexit`` may hold it.
    """

    def __init__(self) -> None:
        self._has_exit_begun = False

    def __call__(self) -> None:
        self._has_exit_begun = True

    def __del__(self) -> None:
        if self._has_exit_begun:  # multiprocessing drops the functions of atexit in a new child, which goes on
            _blocks.get().end_all()


atexit.register(_AfterAtexit())
