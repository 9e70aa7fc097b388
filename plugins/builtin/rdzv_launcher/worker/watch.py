"""The thread that takes samples in a worker, if its launcher wants them.

A worker may have several Python processes, such as a wrapper and the script. Their *stage* says how far each has got
towards a process group, and only the furthest one writes samples.

torch's counters show neither replays of CUDA graphs nor ``send`` and ``recv``, so this module counts their calls.
"""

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
from typing import NamedTuple

from rdzv_launcher.worker import collectives
from rdzv_launcher.worker.frames import find_awaited, is_in_debugger, may_wait_for_gpu
from rdzv_launcher.worker.main_thread import MainThreadProbe, describe
from rdzv_launcher.worker.samples import INTERVAL, Awaited, Gap, Sample, Samples, Stage

FIRST_INTERVAL = 0.05
"""Seconds between two checks for the first process group."""

_LONGEST_ERROR = 1000
"""Of an exception with more characters, a sample has only the name."""


class _Counts(NamedTuple):
    """All that shows cheaply whether a worker has moved."""

    counters: list[collectives.Counter]
    replays_and_transfers: int


class Sampler:
    """Takes samples of this process: its counts of collectives, and a closer look at it if those have not changed.

    While it begins collectives, each sample costs only a read of the counters.
    """

    def __init__(self, main_thread: MainThreadProbe, patience: float) -> None:
        self._main_thread = main_thread
        self._patience = patience
        """Seconds for which the counts must stand still before the costly search for pending collectives."""
        self._replays = collectives.Calls(collectives.GRAPHS_MODULE, "CUDAGraph", "replay")
        self._transfers = collectives.Calls(collectives.NATIVE_MODULE, "ProcessGroup", "send", "recv")
        self._counts: _Counts | None = None
        """At the last sample."""
        self._statuses: list[collectives.Status] | None = None
        """What torch's flight recorder said at the last closer look; None if the counts have changed since."""
        self._exact_pending: list[collectives.Counter] | None = None
        """The result of the costly search. It holds until the statuses change."""
        self._counted_at = 0.0
        """When the counts or the statuses last changed."""
        self._moved_at = 0.0
        """When the main thread was last seen to run Python code."""
        self._gaps: set[Gap] = set()
        """What the samples cannot fully see in this program, such as CUDA graphs."""
        self._increased_timeout: float | None = None
        """The timeout of the first process group if that is above torch's default, else 0; None without a group."""

    def take(self, now: float, stage: Stage) -> Sample:
        """Return a new sample, which says how many collectives this process has begun in each group.

        If no count has changed since the last sample, the process may hang. Then add what it seems to wait for.
        """
        counters = collectives.read_counters()
        self._replays.begin()  # wraps CUDAGraph.replay as soon as the program has imported that class
        counts_before = self._counts
        self._counts = _Counts(counters, replays_and_transfers=self._replays.count + self._transfers.count)

        if self._replays.count:
            self._gaps.add(Gap.CUDA_GRAPHS)
        if collectives.waits_blocking(counters):
            self._gaps.add(Gap.BLOCKING_WAIT)
        has_uncounted_group = any(counter.begun == collectives.UNCOUNTED for counter in counters)
        if has_uncounted_group:  # its backend has no sequence numbers
            self._gaps.add(Gap.SEQUENCE_NUMBERS)

        # The launcher warns if the script allows longer waits than hang_timeout does. The timeout is set with the first
        # process group, so read it once, as soon as the counters show a group.
        if counters and self._increased_timeout is None:
            self._increased_timeout = collectives.read_raised_timeout()

        # Begin with the sample of a worker that has just moved.
        sample = Sample(
            pid=os.getpid(),
            at=now,
            counted_at=now,
            moved_at=now,
            begun={counter.name: counter.begun for counter in counters if counter.begun != collectives.UNCOUNTED},
            pending=[],
            is_readable=not has_uncounted_group,
            stage=stage,
            gaps=sorted(self._gaps),
            raised_timeout=self._increased_timeout or 0.0,
        )
        if self._counts == counts_before:
            # The worker may be busy or waiting in a group that cannot be counted. The other groups then prove nothing.
            usable_counters = [] if has_uncounted_group else counters
            return self._look_closer(sample, usable_counters, now)

        # The worker has moved, so forget what the closer looks have found.
        self._statuses = None
        self._counted_at = now
        self._main_thread.forget()
        return sample

    def _look_closer(self, sample: Sample, counters: list[collectives.Counter], now: float) -> Sample:
        """The counts have not changed. Add what the flight recorder and the main thread's stack show."""
        recorded = collectives.read_statuses(counters)
        statuses = [] if recorded is None else recorded
        if statuses != self._statuses:  # a collective or a transfer has completed, or this is the first closer look
            self._statuses = statuses
            self._exact_pending = None
            self._counted_at = now

        pending = self._find_pending(counters, statuses, now)
        frames = self._main_thread.frames()
        if not pending:  # a first collective may still be pending unseen: NCCL records nothing until it has connected
            pending = collectives.find_connecting(counters, statuses)

        # The launcher must know whether this worker's waits can be seen. Usually the statuses show them. Statuses may
        # also be missing for a harmless reason: NCCL connects during the first collective. And with NCCL's blocking
        # wait, the frames show a wait instead.
        collectives_begun = sum(sample.begun.values())
        is_in_first_collective = collectives_begun <= 1
        can_see_waits = recorded is not None or is_in_first_collective or Gap.BLOCKING_WAIT in self._gaps

        # A pipeline may train with transfers alone, and only statuses show those. Without statuses, count the calls.
        has_group = bool(counters)
        if has_group:
            lacks_statuses = not can_see_waits or collectives.has_statuses_off(counters)
            if lacks_statuses:
                self._transfers.begin()

        sample = sample._replace(
            counted_at=self._counted_at,
            pending=[counter.name for counter in pending],
            is_readable=sample.is_readable and can_see_waits,
            stack=describe(frames),
            threads=[thread.native_id for thread in threading.enumerate() if thread.native_id],
            is_in_debugger=is_in_debugger(frames),
        )

        has_transfer = collectives.has_open_transfer(counters, statuses)
        if has_transfer:
            self._gaps.add(Gap.TRANSFERS)

        # With a backend other than NCCL, only the costly search makes it certain that a collective is pending.
        is_all_nccl = all(counter.backend.startswith("nccl") for counter in pending)
        is_exact = self._exact_pending is not None or is_all_nccl
        try:
            return self._add_guesses(sample, frames, is_exact=is_exact, has_transfer=has_transfer)
        except Exception:
            # The guesses read bytecode, which a new version of Python may break. Without them, the sample still has its
            # counts, and says that the main thread has just run. So no working job is restarted.
            return sample

    def _find_pending(
        self, counters: list[collectives.Counter], statuses: list[collectives.Status], now: float
    ) -> list[collectives.Counter]:
        """Return the counters of the groups that may have an unfinished collective.

        The exact search is costly. So make it only when nothing has changed for ``_patience`` seconds, and reuse its
        result until something does.
        """
        if self._exact_pending is None and now - self._counted_at >= self._patience:
            self._exact_pending = collectives.find_pending(counters, statuses, exactly=True)
        if self._exact_pending is not None:
            return self._exact_pending
        return collectives.find_pending(counters, statuses, exactly=False)

    def _add_guesses(
        self, sample: Sample, frames: Sequence[FrameType], *, is_exact: bool, has_transfer: bool
    ) -> Sample:
        """Add what the frames say: whom the main thread waits for, and whether it works.

        ``is_exact`` says that the sample's pending collectives are certain, and ``has_transfer`` that a transfer may be
        incomplete.
        """
        awaited = find_awaited(frames)
        is_in_native_call = may_wait_for_gpu(frames)
        pending = sample.pending

        # The worker is blocked if it certainly waits for its peers. A transfer does not make that certain: a transfer
        # that has completed out of order looks like an incomplete one.
        is_wait_certain = awaited is Awaited.PEERS or (bool(pending) and is_exact)
        is_blocked = is_in_native_call and is_wait_certain
        is_in_unexplained_call = is_in_native_call and awaited is Awaited.UNKNOWN

        if pending:
            awaited = Awaited.PEERS
        elif awaited is Awaited.PEERS:
            # The frames show a wait that no recorder shows, such as recv() of gloo, or NCCL while it connects. Its
            # group is unknown, so name all groups.
            pending = list(sample.begun)
        elif has_transfer and is_in_unexplained_call:
            # A transfer of NCCL returns at once. The worker then waits in whichever native call next needs the GPU.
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
    if sample is None or sample.pid == os.getpid():
        return -1
    is_alive = os.path.exists(f"/proc/{sample.pid}")
    return sample.stage if is_alive else -1


def _own_stage() -> Stage:
    if collectives.read_counters():
        return Stage.JOINED
    return Stage.HAS_TORCH if "torch" in sys.modules else Stage.STARTED


class _Watch:
    """Starts the thread, and ends it when Python exits."""

    def __init__(self, samples: Samples, rank: int, on_join: Callable[[], None]) -> None:
        self._samples = samples
        self._rank = rank
        self._on_join = on_join
        self._pid = os.getpid()
        self._stage = Stage.STARTED
        self._sampler: Sampler | None = None

        # These two locks serve as events: each is held until its event happens.
        self._may_end = _thread.allocate_lock()
        self._has_ended = _thread.allocate_lock()
        self._may_end.acquire()
        self._has_ended.acquire()

        atexit.register(self._end)
        _thread.start_new_thread(self._run, ())

    def _end(self) -> None:
        """End the thread at exit. If it were inside torch when the interpreter ends, the process would abort."""
        if self._pid == os.getpid():  # a fork has no such thread
            self._may_end.release()
            self._has_ended.acquire(timeout=5)

    def _run(self) -> None:
        """Take samples, and begin again after each error."""
        signal.pthread_sigmask(signal.SIG_BLOCK, signal.valid_signals())  # leave all signals to the program's threads
        try:
            while True:
                try:
                    self._take_samples()
                    return
                except Exception as error:  # another torch may raise anything, and so may a half-imported module
                    self._report_error(error)
                if self._ends_within(INTERVAL):
                    return
        finally:
            self._has_ended.release()

    def _take_samples(self) -> None:
        """Take samples until Python exits, or until it is clear that another process is the one that trains.

        A worker may have several Python processes, such as a wrapper and the script. The first to join a process group
        counts as the one that trains.
        """
        # Keep the sampler when this is called again after an error. A second one would wrap torch's methods twice.
        if self._sampler is None:
            self._sampler = Sampler(MainThreadProbe(), self._samples.request.patience)
        sampler = self._sampler

        has_joined = self._sample_until_joined(sampler)
        if not has_joined:
            return  # Python exits
        if not self._is_furthest():
            return  # another process of this worker has joined a process group first
        self._on_join()

        self._write(sampler.take(monotonic(), Stage.JOINED))
        while not self._ends_within(INTERVAL):
            self._write(sampler.take(monotonic(), Stage.JOINED))

        # Python exits. The worker may still hang while it shuts its groups down, and this thread is gone by then. So
        # mark the last sample, from which the launcher concludes that the worker waits for its peers.
        last_sample = sampler.take(monotonic(), Stage.JOINED)
        self._write(last_sample._replace(stack="", awaited=Awaited.EXIT))

    def _sample_until_joined(self, sampler: Sampler) -> bool:
        """Take samples until this process has joined a process group, and return True; False if Python exits first.

        It checks for the group every :data:`FIRST_INTERVAL`. It writes a sample only every ``INTERVAL``, and not while
        another process of this worker is as close to joining.
        """
        next_sample_at = 0.0
        while True:
            self._stage = _own_stage()
            if self._stage is Stage.JOINED:
                return True

            now = monotonic()
            if now >= next_sample_at and self._is_furthest():
                self._write(sampler.take(now, self._stage))
                next_sample_at = now + INTERVAL
            if self._ends_within(FIRST_INTERVAL):
                return False

    def _report_error(self, error: Exception) -> None:
        """Write a sample that says that nothing is known. The silence of this thread would look like a hang."""
        with suppress(Exception):
            if not self._is_furthest():
                return  # another process of this worker writes the samples
            text = repr(error)
            if len(text) > _LONGEST_ERROR:
                text = type(error).__name__  # never cut it: the launcher could not mask a part of a secret
            unknown = Sample(self._pid, at=0.0, counted_at=0.0, moved_at=0.0, begun={}, pending=[])
            self._write(unknown._replace(is_readable=False, stage=self._stage, error=text))

    def _ends_within(self, seconds: float) -> bool:
        """Sleep for so many seconds. Return True at once when Python exits."""
        must_end = self._may_end.acquire(timeout=seconds)
        if must_end:
            self._may_end.release()  # so that later calls see it too
        return must_end

    def _is_furthest(self) -> bool:
        return _stage_of_another(self._samples, self._rank) < self._stage

    def _write(self, sample: Sample) -> None:
        self._samples.write(self._rank, sample)
