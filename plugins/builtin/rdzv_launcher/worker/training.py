"""What the callbacks for trainers share."""

from __future__ import annotations

import itertools
import math
import sys
import warnings
from time import monotonic, sleep
from types import ModuleType
from typing import Any

import torch
import torch.distributed as dist

from rdzv_launcher import worker
from rdzv_launcher.worker.loading import Loading, time_loaders

PAUSE = 1800.0
"""The default seconds for a checkpoint, a batch of an evaluation, the start of an epoch, or the first steps."""

SILENT_WAIT = 10.0
"""Seconds after which a worker says that it waits for the callbacks of the others."""

_trainings = itertools.count()


class Stopwatch:
    """Times work on a CPU or on a CUDA device, and never waits for the device. It ignores other devices."""

    def __init__(self) -> None:
        self._device: Any = None
        self._marks: list[Any] = []
        """The start, and then the end: times, or CUDA events."""
        self._seconds = 0.0

    def start(self, device: Any) -> None:
        """Begin a measurement, unless the last one is still to be read."""
        if device.type in ("cpu", "cuda") and len(self._marks) < 2:
            self._device = device
            self._marks = [self._mark()]

    def stop(self, *_: Any) -> None:
        """End the measurement, if one runs. It can be the hook of a module."""
        if not torch.compiler.is_compiling() and len(self._marks) == 1:
            self._marks.append(self._mark())

    def read(self) -> float:
        """Return the seconds of the last measurement that the device has finished; 0 before the first."""
        match self._marks:
            case [float(start), float(end)]:
                self._seconds, self._marks = end - start, []
            case [start, end] if end.query():
                self._seconds, self._marks = start.elapsed_time(end) / 1000, []
        return self._seconds

    def _mark(self) -> Any:
        if self._device.type == "cpu":
            return monotonic()
        return torch.cuda.current_stream(self._device).record_event(torch.cuda.Event(enable_timing=True))

    def __reduce__(self) -> tuple[Any, ...]:
        return Stopwatch, ()  # a trainer may be copied or pickled, and CUDA events cannot


class Training:
    """Tells the launcher about a training loop. The time before and after the loop has no limit."""

    def __init__(self, pause: float, notice_every: int) -> None:
        if not (pause > 0 and notice_every >= 0):
            raise ValueError(f"pause must be above 0 and notice_every at least 0, not {pause} and {notice_every}.")
        worker._expect_steps()
        self._pause = pause
        self._notice_every = notice_every
        self._is_running = self._all_take_part = self._checks_evaluation = False
        self._key = ""
        self._loading = Loading()
        self.forward = Stopwatch()
        """Times the forward pass. Whole steps are equally long on all nodes, since each waits for the slowest."""

    def prepare(self) -> None:
        """Before the loop: count this worker among those that have this callback.

        Others may have none, or that of release 0.1.2, whose only collective is the one after a step.
        """
        if worker._slot() is not None:  # the first call lets a fork of the launcher offer its stacks
            worker._expect_steps()
            time_loaders(torch.utils.data)
        if store := _store():
            self._key = f"rdzv/callbacks/{next(_trainings)}"
            store.add(f"{self._key}/finish", 1)
            store.add(self._key, 1)

    def all_finish_steps(self, *, wait: bool = False) -> bool:
        """Whether all workers finish an interrupted step after a resume. Before 0.1.15, a callback did not.

        Pass ``wait`` if no collective has followed :meth:`prepare` yet.
        """
        if not (store := _store()):
            return not _has_peers()
        workers, warn_at, deadline = dist.get_world_size(), monotonic() + SILENT_WAIT, monotonic() + self._pause
        while wait and (ready := store.add(self._key, 0)) < workers and monotonic() < deadline:
            if monotonic() >= warn_at:
                warn_at = math.inf
                warnings.warn(
                    f"RendezvousCallback has started on {ready} of {workers} workers, and waits up to "
                    f"{self._pause:g} s for the others. They may still load the checkpoint, or lack the callback.",
                    stacklevel=1,
                )
            sleep(0.05)
        return bool(store.add(f"{self._key}/finish", 0) >= workers)

    def begin_forward(self, step: int, device: Any) -> None:
        """Start the forward pass together with all workers, and time it.

        It may have collectives, such as DDP's broadcast of buffers. A worker would wait in them for one that has loaded
        its batch late, and seem slow itself.
        """
        if not self._is_running:  # another worker may hang before its first batch
            worker._pause_steps(self._pause)
        elif self._all_take_part and self._is_due(step):
            workers = dist.get_world_size() if _has_peers() else 1
            self._loading.end(workers, lambda number: _sum_of_all([number], device).item())
            self.forward.start(device)

    def step(self, step: int) -> None:
        """A step is done, which all workers have taken together."""
        if not self._is_running:
            store = _store()
            self._all_take_part = store.add(self._key, 0) == dist.get_world_size() if store else not _has_peers()
        self._is_running, self._checks_evaluation = True, self._all_take_part
        forward = self.forward.read()
        _public().progress(step, work=forward and forward + self._loading.delay)
        self._loading.begin()

    def pause(self) -> None:
        """Something begins that may take longer than a step."""
        self._loading.skip()
        if self._is_running:
            worker._pause_steps(self._pause)

    def end(self) -> None:
        """The loop has ended."""
        self._is_running = False
        worker._pause_steps(math.inf)

    def must_save(self, step: int, device: Any) -> bool:
        """Return whether any worker has seen a notice. All workers must call it, and all get the same answer."""
        has_notice = self._notice_every > 0 and _public().notice() is not None  # its first call defers SIGTERM
        return self._is_due(step) and bool(_sum_of_all([has_notice], device).item())

    def must_save_in_evaluation(self, device: Any, *, is_last: bool = False) -> bool:
        """The same after a batch of an evaluation. The checks end with the last batch of the worker that has fewest."""
        if not (self._is_running and self._checks_evaluation and self._notice_every):
            return False
        notices, ended = _sum_of_all([_public().notice() is not None, is_last], device).tolist()
        self._checks_evaluation = not ended
        return bool(notices)

    def await_restart(self) -> None:
        """Report that the checkpoint for a notice is complete, and take no further step."""
        _public().saved(wait=True)

    def _is_due(self, step: int) -> bool:
        return self._notice_every > 0 and step % self._notice_every == 0


def begins_each_epoch_anew(loader: Any, workers: int) -> bool:
    """Whether a loader is known to begin at its first sample after a resume: it has only torch's own parts."""
    data = torch.utils.data
    if type(loader) is not data.DataLoader or type(loader.batch_sampler) is not data.BatchSampler:
        return False
    samplers = (data.DistributedSampler, *((data.SequentialSampler, data.RandomSampler) if workers == 1 else ()))
    return type(loader.batch_sampler.sampler) in samplers


def _public() -> ModuleType:
    """The module whose functions a user's test may have patched."""
    return sys.modules.get("rdzv_core.worker", worker)


def _has_peers() -> bool:
    return bool(dist.is_available() and dist.is_initialized())


def _store() -> Any:
    """The store of the workers; None without one. Not every version of torch has a public way to it."""
    find = getattr(dist.distributed_c10d, "_get_default_store", None) if _has_peers() else None
    return find and find()


def _sum_of_all(numbers: list[int], device: Any) -> Any:
    """Add up each number over all workers. Only reading the result waits for a GPU."""
    total = torch.tensor(numbers, dtype=torch.int64).to(device, non_blocking=True)
    if _has_peers():
        dist.all_reduce(total)
    return total
