"""The thread that takes samples in a worker, if its launcher wants them."""

from __future__ import annotations

import _thread
import atexit
import os
import signal
import sys
import threading
from collections.abc import Callable, Sequence
from contextlib import suppress
from time import monotonic
from types import FrameType

from rdzv_launcher.worker import collectives
from rdzv_launcher.worker.frames import find_awaited, is_in_debugger, may_wait_for_gpu
from rdzv_launcher.worker.main_thread import MainThreadProbe, describe
from rdzv_launcher.worker.samples import INTERVAL, Awaited, Gap, Sample, Samples, Stage

FIRST_INTERVAL = 0.05
"""Seconds between two looks for the first process group."""


class Sampler:
    """Takes the samples of this process. While it begins collectives, each costs only a look at the counters."""

    def __init__(self, main_thread: MainThreadProbe, patience: float) -> None:
        self._main_thread, self._patience = main_thread, patience
        self._replays = collectives.Calls(collectives.GRAPHS_MODULE, "CUDAGraph", "replay")
        self._transfers = collectives.Calls(collectives.NATIVE_MODULE, "ProcessGroup", "send", "recv")
        self._counts: tuple[list[collectives.Counter], int] | None = None
        self._statuses: list[collectives.Status] | None = None
        self._pending: list[collectives.Counter] | None = None
        """Once it was found exactly."""
        self._counted_at = self._moved_at = 0.0
        self._gaps: set[Gap] = set()
        self._raised_timeout: float | None = None

    def take(self, now: float, stage: Stage) -> Sample:
        """Return a new sample."""
        counters = collectives.read_counters()
        self._replays.begin()
        before, self._counts = self._counts, (counters, self._replays.count + self._transfers.count)
        if self._replays.count:
            self._gaps.add(Gap.CUDA_GRAPHS)
        if collectives.waits_blocking(counters):
            self._gaps.add(Gap.BLOCKING_WAIT)
        if counters and self._raised_timeout is None:
            self._raised_timeout = collectives.read_raised_timeout()
        begun = {counter.name: counter.begun for counter in counters if counter.begun != collectives.UNCOUNTED}
        if is_blind := any(counter.begun == collectives.UNCOUNTED for counter in counters):
            self._gaps.add(Gap.SEQUENCE_NUMBERS)
        sample = Sample(os.getpid(), now, now, now, begun, [], stage=stage, gaps=sorted(self._gaps))
        sample = sample._replace(is_readable=not is_blind, raised_timeout=self._raised_timeout or 0.0)
        if self._counts == before:
            return self._look_closer(sample, [] if is_blind else counters, now)
        self._statuses, self._counted_at = None, now
        self._main_thread.forget()
        return sample

    def _look_closer(self, sample: Sample, counters: list[collectives.Counter], now: float) -> Sample:
        found = collectives.read_statuses(counters)
        if (statuses := found or []) != self._statuses:
            self._statuses, self._pending, self._counted_at = statuses, None, now
        if self._pending is None and now - self._counted_at >= self._patience:
            self._pending = collectives.find_pending(counters, statuses, exactly=True)
        if (pending := self._pending) is None:
            pending = collectives.find_pending(counters, statuses, exactly=False)
        frames = self._main_thread.frames()
        # NCCL's recorder begins when it has connected.
        pending = pending or collectives.find_connecting(counters, statuses)
        may_connect = sum(sample.begun.values()) < 2 and not collectives.lacks_recorder(counters)
        has_statuses = found is not None or may_connect or Gap.BLOCKING_WAIT in self._gaps
        if counters and (not has_statuses or collectives.has_statuses_off(counters)):
            self._transfers.begin()  # only statuses show them, and a pipeline may train without collectives
        sample = sample._replace(
            counted_at=self._counted_at,
            pending=[counter.name for counter in pending],
            is_readable=sample.is_readable and has_statuses,
            stack=describe(frames),
            threads=[thread.native_id for thread in threading.enumerate() if thread.native_id],
            is_in_debugger=is_in_debugger(frames),
        )
        if has_transfer := collectives.has_open_transfer(counters, statuses):
            self._gaps.add(Gap.TRANSFERS)
        is_exact = self._pending is not None or all(counter.backend.startswith("nccl") for counter in pending)
        try:
            return self._add_guesses(sample, frames, is_exact=is_exact, has_transfer=has_transfer)
        except Exception:  # another Python may raise anything. The worker then seems to work, and its counts stay
            return sample

    def _add_guesses(
        self, sample: Sample, frames: Sequence[FrameType], *, is_exact: bool, has_transfer: bool
    ) -> Sample:
        """Add what the frames say: whom the main thread waits for, and whether it works."""
        awaited, pending, is_native = find_awaited(frames), sample.pending, may_wait_for_gpu(frames)
        is_blocked = is_native and (awaited is Awaited.PEERS or (bool(pending) and is_exact))
        if pending or awaited is Awaited.PEERS:
            # No recorder shows recv() of gloo, or that NCCL connects.
            awaited, pending = Awaited.PEERS, pending or list(sample.begun)
        elif has_transfer and awaited is Awaited.UNKNOWN and is_native:
            awaited = Awaited.PEERS
        if self._main_thread.has_moved(frames):
            self._moved_at = sample.at
        return sample._replace(moved_at=self._moved_at, pending=pending, awaited=awaited, is_blocked=is_blocked)


def start(samples: Samples, rank: int, on_join: Callable[[], None]) -> None:
    """Take samples, unless another process of the worker has got as far as this one.

    ``on_join`` is called if this is the one that joins a process group. The thread is unknown to ``threading``, so no
    program waits for it.
    """
    if _stage_of_another(samples, rank) != Stage.JOINED:
        _Watch(samples, rank, on_join)


def _stage_of_another(samples: Samples, rank: int) -> int:
    """Return the stage of the living process that has written the last sample; -1 if there is none but this one."""
    sample = samples.read(rank)
    is_of_another = sample is not None and sample.pid != os.getpid() and os.path.exists(f"/proc/{sample.pid}")
    return sample.stage if sample is not None and is_of_another else -1


def _own_stage() -> Stage:
    if collectives.read_counters():
        return Stage.JOINED
    return Stage.HAS_TORCH if "torch" in sys.modules else Stage.STARTED


class _Watch:
    def __init__(self, samples: Samples, rank: int, on_join: Callable[[], None]) -> None:
        self._samples, self._rank, self._on_join = samples, rank, on_join
        self._pid, self._stage = os.getpid(), Stage.STARTED
        self._sampler: Sampler | None = None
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
            while True:
                try:
                    self._sample()
                    return
                except Exception as error:  # another torch may raise anything, and so may a half-imported module
                    self._report(error)
                if self._ends_within(INTERVAL):
                    return
        finally:
            self._has_ended.release()

    def _sample(self) -> None:
        # Only one, because it wraps methods of torch.
        sampler = self._sampler = self._sampler or Sampler(MainThreadProbe(), self._samples.request.patience)
        due = 0.0
        while (stage := _own_stage()) is not Stage.JOINED:
            self._stage = stage
            if (now := monotonic()) >= due and self._is_furthest():
                self._write(sampler.take(now, stage))
                due = now + INTERVAL
            if self._ends_within(FIRST_INTERVAL):
                return
        self._stage = stage
        if not self._is_furthest():
            return
        self._on_join()
        self._write(sampler.take(monotonic(), stage))
        while not self._ends_within(INTERVAL):
            self._write(sampler.take(monotonic(), stage))
        self._write(sampler.take(monotonic(), stage)._replace(stack="", awaited=Awaited.EXIT))

    def _report(self, error: Exception) -> None:
        """The silence of this thread would look like a hang."""
        with suppress(Exception):
            if self._is_furthest():
                unknown = Sample(self._pid, 0.0, 0.0, 0.0, {}, [], is_readable=False, stage=self._stage)
                text = repr(error)  # never cut: the launcher could not mask a part of a secret
                self._write(unknown._replace(error=text if len(text) <= 1000 else type(error).__name__))

    def _ends_within(self, seconds: float) -> bool:
        if ends := self._may_end.acquire(timeout=seconds):
            self._may_end.release()
        return ends

    def _is_furthest(self) -> bool:
        return _stage_of_another(self._samples, self._rank) < self._stage

    def _write(self, sample: Sample) -> None:
        self._samples.write(self._rank, sample)
