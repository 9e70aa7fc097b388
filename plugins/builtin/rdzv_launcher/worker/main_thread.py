"""Finds out from another thread whether the main thread moves through its program.

Its CPU time says nothing, because CUDA spins while it waits. Its line says little: a long evaluation is nearly always
in the same one. So this asks whether it has run any Python code, and then whether it only polls.
"""

from __future__ import annotations

import ctypes
import itertools
import sys
import threading
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from traceback import walk_stack
from types import FrameType
from typing import Any

from rdzv_launcher.worker.frames import Poll, find_poll

POLLING_CPU, BURST = 0.02, 0.05
"""A loop that only polls uses less than this part of a core. Use above that adds up, and is work at so many seconds."""

MISSES, FORGIVEN = 3.0, 0.25
"""A poll is over when so many looks have missed it. Each look that finds it takes back a part of a miss.

A look may catch the thread between two waits. In five minutes that happens often, and must not count as work.
"""

MOST_FRAMES = 150


class MainThreadProbe:
    """Watches the main thread."""

    def __init__(self) -> None:
        self._thread = threading.main_thread().ident or 0
        self._clock = time.pthread_getcpuclockid(self._thread)
        self._pending_call, self._answers = _PendingCall(), _Answers(self._thread)
        self._looked_at, self._cpu = time.monotonic(), time.clock_gettime(self._clock)
        self._poll: Poll | None = None
        self._excess_cpu = self._misses = 0.0

    @property
    def polls(self) -> bool:
        """Whether it seemed to poll at the last call of :meth:`has_moved`."""
        return self._poll is not None

    def frames(self) -> list[FrameType]:
        """Return its frames, from the innermost outwards."""
        innermost = sys._current_frames().get(self._thread)
        return [frame for frame, _ in itertools.islice(walk_stack(innermost), MOST_FRAMES)] if innermost else []

    def has_moved(self, frames: Sequence[FrameType], now: float) -> bool:
        """Return whether it has moved since the last call. It has these ``frames`` now."""
        has_run, has_worked = self._pending_call.has_run(), any([self._is_busy(now), self._answers.take()])
        before, poll = self._poll, find_poll(frames)
        if before is not None and not has_worked and not before.has_ended_well(frames):
            if poll is not None and poll.place is before.place:
                self._poll, self._misses = poll, max(0.0, self._misses - FORGIVEN)
                self._answers.listen()
                return False
            self._misses += 1
            if self._misses < MISSES:
                return False
        self._poll, self._misses = poll, 0.0
        return has_run or before is not None

    def forget(self) -> None:
        """Let go of its frames, which would keep their tensors alive."""
        self._poll = None

    def _is_busy(self, now: float) -> bool:
        cpu = time.clock_gettime(self._clock)
        excess = max(0.0, self._excess_cpu + cpu - self._cpu - POLLING_CPU * (now - self._looked_at))
        self._looked_at, self._cpu, self._excess_cpu = now, cpu, 0.0 if excess >= BURST else excess
        return excess >= BURST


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
        self._libc.sem_init(self._semaphore, 0, 1)
        self._add_pending_call = ctypes.pythonapi["Py_AddPendingCall"]

    def has_run(self) -> bool:
        if self._libc.sem_trywait(self._semaphore):
            return False
        if self._add_pending_call(self._libc.sem_post, self._semaphore):  # the queue is full: assume that it runs
            self._libc.sem_post(self._semaphore)
        return True


class _Answers:
    """Notices that one thread gets data from a socket. A loop that sleeps between its requests looks like a poll."""

    def __init__(self, thread: int) -> None:
        self._thread = thread
        self._has_come = False
        self._heard: set[tuple[str, str, str]] = set()

    def listen(self) -> None:
        """Wrap the methods that receive. No job pays for that unless it stands still in a poll."""
        methods = {("socket", "socket", "recv"), ("socket", "socket", "recv_into"), ("ssl", "SSLSocket", "read")}
        for module, name, method in methods - self._heard:
            with suppress(KeyError, AttributeError, TypeError):  # the program has not imported that module so far
                kind = getattr(sys.modules[module], name)
                setattr(kind, method, self._wrap(getattr(kind, method)))
                self._heard.add((module, name, method))

    def take(self) -> bool:
        """Return whether data has come since the last call."""
        has_come, self._has_come = self._has_come, False
        return has_come

    def _wrap(self, receive: Callable[..., Any]) -> Callable[..., Any]:
        def _receive(*args: Any, **kwargs: Any) -> Any:
            data = receive(*args, **kwargs)
            if data and threading.get_ident() == self._thread:
                self._has_come = True
            return data

        return _receive
