"""Finds out from another thread whether the main thread moves through its program.

Its CPU time says nothing, because CUDA spins while it waits. Its line says little: a long evaluation is nearly always
in the same one. So this asks whether it has run any Python code.
"""

from __future__ import annotations

import ctypes
import itertools
import sys
import threading
from collections.abc import Sequence
from traceback import walk_stack
from types import FrameType

from rdzv_launcher.worker.frames import find_wait_for_batch

MOST_FRAMES = 150


class MainThreadProbe:
    """Watches the main thread."""

    def __init__(self) -> None:
        self._thread = threading.main_thread().ident or 0
        self._pending_call = _PendingCall()
        self._wait_for_batch: FrameType | None = None

    def frames(self) -> list[FrameType]:
        """Return its frames, from the innermost outwards."""
        innermost = sys._current_frames().get(self._thread)
        if innermost is None:
            return []
        return [frame for frame, _ in itertools.islice(walk_stack(innermost), MOST_FRAMES)]

    def has_moved(self, frames: Sequence[FrameType]) -> bool:
        """Return whether it has moved since the last call. It has these ``frames`` now.

        A DataLoader wakes up every few seconds while it waits for a batch. That is no move, but the next batch is.
        """
        has_run = self._pending_call.has_run()

        # Each wait for a batch is a new call of the loader, and so has a new frame.
        before = self._wait_for_batch
        self._wait_for_batch = find_wait_for_batch(frames)
        awaits_same_batch = before is not None and before is self._wait_for_batch
        return has_run and not awaits_same_batch

    def forget(self) -> None:
        """Let go of its frame, which would keep a batch alive."""
        self._wait_for_batch = None


def describe(frames: Sequence[FrameType]) -> str:
    """Return a stack as ``faulthandler`` writes it."""
    places = ((frame.f_code, frame.f_lineno or 0) for frame in frames)
    return "".join(f'  File "{code.co_filename}", line {line} in {code.co_name}\n' for code, line in places)


class _PendingCall:
    """Lets the interpreter post a semaphore before the main thread's next instruction. That wakes nothing up."""

    def __init__(self) -> None:
        self._libc = ctypes.PyDLL(None)
        self._libc.malloc.restype = ctypes.c_void_p
        self._semaphore = ctypes.c_void_p(self._libc.malloc(64))  # never freed: the call may come at the very end
        self._libc.sem_init(self._semaphore, 0, 1)  # already posted, so that has_run() queues the first call
        self._add_pending_call = ctypes.pythonapi["Py_AddPendingCall"]

    def has_run(self) -> bool:
        """Return whether the main thread has run Python code since the last call. If so, ask it again."""
        # Both C functions return 0 for success.
        is_posted = self._libc.sem_trywait(self._semaphore) == 0
        if not is_posted:
            return False

        is_queued = self._add_pending_call(self._libc.sem_post, self._semaphore) == 0
        if not is_queued:  # the interpreter's queue is full: assume that the thread runs
            self._libc.sem_post(self._semaphore)
        return True
