"""The thread that takes samples in a worker, if its launcher wants them."""

from __future__ import annotations

import _thread
import atexit
import os
import signal
from collections.abc import Callable
from contextlib import suppress
from time import monotonic

from rdzv_core.worker import collectives
from rdzv_core.worker.motion import Motion
from rdzv_core.worker.samples import INTERVAL, Sample, Samples
from rdzv_core.worker.traffic import Traffic

FIRST_INTERVAL = 0.05
"""Seconds between two looks for the first process group."""


class Sampler:
    """Takes the samples of this process. While it begins collectives, each costs only a look at the counters."""

    def __init__(self, motion: Motion, patience: float) -> None:
        self._motion, self._traffic, self._bytes = motion, Traffic(), 0
        self._patience = patience
        self._counters: list[collectives.Counter] | None = None
        self._statuses: list[collectives.Status] | None = None
        self._pending: list[collectives.Counter] | None = None
        """Once it was found exactly."""
        self._counted_at = self._moved_at = 0.0

    def take(self, now: float) -> Sample:
        """Return a new sample."""
        before, counters = self._counters, collectives.read_counters()
        begun = {counter.name: counter.begun for counter in counters}
        if counters != before:
            self._counters, self._statuses, self._counted_at = counters, None, now
            self._motion.forget()
            return Sample(os.getpid(), now, now, now, begun, [], traffic=self._bytes)
        found = collectives.read_statuses(counters)
        if (statuses := found or []) != self._statuses:
            self._statuses, self._pending, self._counted_at = statuses, None, now
        if self._pending is None and now - self._counted_at >= self._patience:
            self._pending = collectives.find_pending(counters, statuses, exactly=True)
        if (pending := self._pending) is None:
            pending = collectives.find_pending(counters, statuses, exactly=False)
        if not pending and self._motion.innermost_module() == collectives.PYTHON_MODULE:
            pending = counters  # as in recv() of gloo, or while NCCL connects: no recorder shows these
        if self._motion.has_moved():
            self._moved_at = now
        is_readable = found is not None or sum(begun.values()) < 2  # NCCL's recorder begins when it has connected
        names, stack, self._bytes = [counter.name for counter in pending], self._motion.stack(), self._traffic.total()
        return Sample(os.getpid(), now, self._counted_at, self._moved_at, begun, names, is_readable, stack, self._bytes)


def start(samples: Samples, rank: int, on_join: Callable[[], None]) -> None:
    """Take samples from when this process joins a process group, unless another process of the worker does.

    ``on_join`` is called before the first. The thread is unknown to ``threading``, so no program waits for it.
    """
    if not _is_sampled(samples, rank):
        _Watch(samples, rank, on_join)


def _is_sampled(samples: Samples, rank: int) -> bool:
    sample = samples.read(rank)
    return sample is not None and os.path.exists(f"/proc/{sample.pid}")


class _Watch:
    def __init__(self, samples: Samples, rank: int, on_join: Callable[[], None]) -> None:
        self._samples, self._rank, self._on_join = samples, rank, on_join
        self._pid = os.getpid()
        self._may_end, self._has_ended = _thread.allocate_lock(), _thread.allocate_lock()
        self._may_end.acquire()
        self._has_ended.acquire()
        atexit.register(self._end)
        _thread.start_new_thread(self._run, ())

    def _end(self) -> None:
        """A thread that is inside torch when the interpreter ends would abort the process."""
        if self._pid == os.getpid():
            self._may_end.release()
            self._has_ended.acquire(timeout=5)

    def _run(self) -> None:
        signal.pthread_sigmask(signal.SIG_BLOCK, signal.valid_signals())  # they are for the program's threads
        try:
            with suppress(Exception):  # another torch may raise anything. The launcher warns if nobody counts
                self._sample()
        finally:
            self._has_ended.release()

    def _sample(self) -> None:
        while not collectives.read_counters():
            if self._may_end.acquire(timeout=FIRST_INTERVAL):
                return
        if _is_sampled(self._samples, self._rank):
            return
        self._on_join()
        sampler = Sampler(Motion(), self._samples.request.patience)
        try:
            self._samples.write(self._rank, sampler.take(monotonic()))
            while not self._may_end.acquire(timeout=INTERVAL):
                self._samples.write(self._rank, sampler.take(monotonic()))
        except Exception:  # without this, the silence of the thread would look like a hang
            self._samples.write(self._rank, Sample(self._pid, 0.0, 0.0, 0.0, {}, [], is_readable=False))
