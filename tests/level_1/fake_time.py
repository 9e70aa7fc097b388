"""A simulated clock for programs with threads. Threads become greenlets, and computing takes no time.

:func:`install` changes this process for good. Call it before you import the code under test.
"""

from __future__ import annotations

import heapq
import itertools
import queue
import random
import sys
import threading
import time
import traceback
from dataclasses import dataclass

import greenlet

_SHORTEST_SLEEP = 1e-6
"""Seconds. A thread that waits in a loop must let the time pass."""


@dataclass(eq=False)
class Process:
    """A group of threads that stop together. A new thread belongs to the process of the thread that starts it."""

    stopped_until: float = 0.0
    """Infinity for a killed process."""


@dataclass(eq=False)
class _Wait:
    """One time that a thread blocks. Its timeout and a release of its lock may both be on the agenda."""

    thread: greenlet.greenlet
    is_over: bool = False


class _Scheduler:
    def __init__(self) -> None:
        self.now = 1000.0
        self.crashes: list[str] = []
        """The traceback of each thread that has raised."""
        self._agenda: list[tuple[float, int, _Wait]] = []
        self._order = itertools.count()
        self._parked: list[greenlet.greenlet] = []  # Python would raise in a greenlet that it collects

    def plan(self, wait: _Wait, seconds: float) -> None:
        heapq.heappush(self._agenda, (self.now + seconds, next(self._order), wait))

    def run_next(self) -> None:
        """Block this thread, and run the one whose time comes first."""
        while True:
            at, _, wait = heapq.heappop(self._agenda)
            if wait.is_over:
                continue

            self.now = max(self.now, at)
            stopped_for = wait.thread.process.stopped_until - self.now
            if stopped_for > 0:
                self.plan(wait, max(stopped_for, _SHORTEST_SLEEP))
                continue

            wait.is_over = True
            wait.thread.switch()
            return

    def start(self, work, process: Process) -> None:
        def run() -> None:
            try:
                work()
            except Exception:
                self.crashes.append(traceback.format_exc())
            self._parked.append(thread)
            self.run_next()

        thread = greenlet.greenlet(run)
        thread.process = process
        self.plan(_Wait(thread), 0.0)


scheduler = _Scheduler()


def current_process() -> Process:
    return greenlet.getcurrent().process


def sleep(seconds: float) -> None:
    scheduler.plan(_Wait(greenlet.getcurrent()), max(seconds, _SHORTEST_SLEEP))
    scheduler.run_next()


class Lock:
    def __init__(self) -> None:
        self._is_held = False
        self._line: list[_Wait] = []

    def acquire(self, blocking: bool = True, timeout: float = -1) -> bool:
        if not self._is_held:
            self._is_held = True
            return True
        if not blocking:
            return False

        wait = _Wait(greenlet.getcurrent())
        self._line.append(wait)
        if timeout >= 0:
            scheduler.plan(wait, max(timeout, _SHORTEST_SLEEP))
        scheduler.run_next()

        has_timed_out = wait in self._line
        if has_timed_out:
            self._line.remove(wait)
        return not has_timed_out

    def release(self) -> None:
        if not self._is_held:
            raise RuntimeError("release unlocked lock")
        if self._line:
            scheduler.plan(self._line.pop(0), 0.0)  # the lock passes to that thread
        else:
            self._is_held = False

    def locked(self) -> bool:
        return self._is_held

    def _at_fork_reinit(self) -> None:
        self.__init__()

    __enter__ = acquire

    def __exit__(self, *_: object) -> None:
        self.release()


class Thread:
    """As much of ``threading.Thread`` as our handler and torch's use."""

    def __init__(self, target, name: str = "", args: tuple = (), daemon: bool = True) -> None:
        self.name = name
        self.ident: int | None = None
        self._work = lambda: target(*args)
        self._ended = threading.Event()

    def start(self) -> None:
        self.ident = id(self)
        scheduler.start(self._run, current_process())

    def join(self, timeout: float | None = None) -> None:
        self._ended.wait(timeout)

    def is_alive(self) -> bool:
        return not self._ended.is_set()

    def _run(self) -> None:
        try:
            self._work()
        finally:
            self._ended.set()


class _SeededRandom(random.Random):
    """Replaces ``SystemRandom``, so that ``random.seed()`` decides a whole run."""

    def __init__(self) -> None:
        super().__init__(random.getrandbits(64))


def install() -> None:
    greenlet.getcurrent().process = Process()
    sys.setrecursionlimit(10**7)  # a greenlet inherits the depth of the one that first switches to it

    main_thread = threading.current_thread()
    threading.current_thread = lambda: main_thread
    threading.get_ident = lambda: id(greenlet.getcurrent())
    threading._active[threading.get_ident()] = main_thread  # a fork looks for it there
    main_thread._after_fork = lambda new_ident=None: None  # it would compare our ident with the real one
    threading.Lock = threading._allocate_lock = Lock
    threading.RLock = threading._PyRLock
    threading.Thread = Thread
    queue.SimpleQueue = queue._PySimpleQueue
    random.SystemRandom = _SeededRandom

    time.sleep = sleep
    time.monotonic = threading._time = queue.time = lambda: scheduler.now
    time.thread_time = lambda: 0.0
