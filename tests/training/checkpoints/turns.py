"""Threads that take turns, so that a seed decides the order of their file operations. See interleavings.py."""

from __future__ import annotations

import threading
from concurrent.futures import Future

current = threading.local()
"""``current.actor`` exists in each thread that takes turns."""


class Killed(BaseException):
    """Raised before each operation of a killed rank, so it changes nothing more."""


class Actor:
    """One thread of a rank. It runs only between :meth:`run_one_turn` and its next :meth:`pause`."""

    def __init__(self, rank, function, priority):
        self.rank = rank
        self.priority = priority
        self.has_ended = False
        self.future = TurnFuture()
        self._may_go_on = lambda: True
        self._turn_begins, self._turn_ends = threading.Semaphore(0), threading.Semaphore(0)
        threading.Thread(target=self._run, args=(function,), daemon=True).start()

    def is_ready(self):
        return not self.has_ended and (self.rank.is_dead or self._may_go_on())

    def run_one_turn(self):
        self._turn_begins.release()
        assert self._turn_ends.acquire(timeout=60), "a thread waits for something that takes no turns"

    def pause(self, until=lambda: True):
        if not self.rank.is_dead:
            self._may_go_on = until
            self._turn_ends.release()
            self._turn_begins.acquire()
        if self.rank.is_dead:
            raise Killed

    def _run(self, function):
        self._turn_begins.acquire()
        current.actor = self
        try:
            self.future.set_result(function())
        except BaseException as error:
            self.future.set_exception(error)
        self.has_ended = True
        self._turn_ends.release()


class TurnFuture(Future):
    def result(self, timeout=None):
        if not self.done():
            current.actor.pause(until=self.done)
        return super().result(timeout)
