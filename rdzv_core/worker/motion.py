"""Finds out from another thread whether the main thread moves through its program.

Its CPU time says nothing, because CUDA spins while it waits. Its line says little: a long evaluation is nearly always
in the same one. So this asks whether it has run any Python code, and then whether it only polls.
"""

from __future__ import annotations

import ctypes
import dis
import inspect
import itertools
import sys
import threading
import time
from contextlib import suppress
from functools import lru_cache
from traceback import walk_stack
from types import CodeType, FrameType

POLLING_CPU = 0.02
"""A loop that only polls uses less than this part of a core."""

MOST_FRAMES = 150

_NETWORK = ("socket", "ssl", "http", "urllib")
_RESUMES = inspect.CO_GENERATOR | inspect.CO_COROUTINE | inspect.CO_ASYNC_GENERATOR


class Motion:
    """Watches the main thread."""

    def __init__(self) -> None:
        self._thread = threading.main_thread().ident or 0
        self._clock = time.pthread_getcpuclockid(self._thread)
        self._probe = _Probe()
        self._looked_at, self._cpu = time.monotonic(), time.clock_gettime(self._clock)
        self._poll: tuple[FrameType, int] | None = None
        """Where it seemed to poll at the last look. No other frame is kept: it would keep its tensors alive."""
        self._was_runnable = False

    def has_moved(self) -> bool:
        """Return whether it has moved since the last call."""
        now, cpu = time.monotonic(), time.clock_gettime(self._clock)
        is_idle = cpu - self._cpu < POLLING_CPU * (now - self._looked_at)
        before, self._looked_at, self._cpu = self._poll, now, cpu
        self._poll = _find_poll(self._frames()) if is_idle else None
        was_runnable, self._was_runnable = self._was_runnable, self._poll is not None and _is_runnable()
        is_starved = was_runnable and self._was_runnable  # on a busy host, work may get little CPU time
        return self._probe.has_run() and (self._poll is None or self._poll != before or is_starved)

    def forget(self) -> None:
        """Let go of the frame, until the next call of :meth:`has_moved`."""
        self._poll = None

    def innermost_module(self) -> str:
        """Return the name of the module in which it is."""
        return next((str(frame.f_globals.get("__name__")) for frame in self._frames()), "")

    def stack(self) -> str:
        """Return its stack, as ``faulthandler`` writes it."""
        places = ((frame.f_code, frame.f_lineno or 0) for frame in self._frames())
        return "".join(f'  File "{code.co_filename}", line {line} in {code.co_name}\n' for code, line in places)

    def _frames(self) -> list[FrameType]:
        innermost = sys._current_frames().get(self._thread)
        return [frame for frame, _ in itertools.islice(walk_stack(innermost), MOST_FRAMES)] if innermost else []


class _Probe:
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
        if self._add_pending_call(self._libc.sem_post, self._semaphore):  # the queue is full: unknown is not idle
            self._libc.sem_post(self._semaphore)
        return True


def _is_runnable() -> bool:
    with suppress(OSError), open("/proc/self/stat", "rb") as file:
        return file.read().rpartition(b") ")[2].startswith(b"R")
    return False


def _find_poll(frames: list[FrameType]) -> tuple[FrameType, int] | None:
    """Return the innermost frame above Python's own library, and its instruction, if that is in a ``while`` loop."""
    frame = next((frame for frame in frames if not _only_waits(frame)), None)
    if frame is None or frame.f_code.co_flags & _RESUMES or not _is_in_while(frame.f_code, frame.f_lasti):
        return None
    return frame, frame.f_lasti


def _only_waits(frame: FrameType) -> bool:
    """A DataLoader calls ``_try_get_data`` every five seconds, until it has a batch."""
    package = str(frame.f_globals.get("__name__")).partition(".")[0]
    if package in _NETWORK:
        return False
    return package in sys.stdlib_module_names or (package, frame.f_code.co_name) == ("torch", "_try_get_data")


@lru_cache(maxsize=64)
def _is_in_while(code: CodeType, offset: int) -> bool:
    """Whether the innermost loop around an instruction is no ``for`` loop, which gets further with each turn."""
    steps = [step for step in dis.get_instructions(code) if step.opname != "EXTENDED_ARG"]
    jumps = (step for step in steps if step.opcode in dis.hasjrel or step.opcode in dis.hasjabs)
    starts = [step.argval for step in jumps if step.argval <= offset <= step.offset]
    return bool(starts) and next(step for step in steps if step.offset >= max(starts)).opname != "FOR_ITER"
