"""What the callbacks for trainers share."""

from __future__ import annotations

import math
from time import monotonic
from typing import Any

import torch
import torch.distributed as dist

from rdzv_core import worker

PAUSE = 1800.0
"""The default seconds for a checkpoint, a batch of an evaluation, or the start of an epoch."""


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
        self._pause = pause
        self._notice_every = notice_every
        self._is_running = False
        self.forward = Stopwatch()
        """Times the forward pass. Whole steps are equally long on all nodes, since each waits for the slowest."""

    def step(self, step: int) -> None:
        """A step is done."""
        self._is_running = True
        worker.progress(step, work=self.forward.read())

    def pause(self) -> None:
        """Something begins that may take longer than a step."""
        if self._is_running:
            worker.progress(pause=self._pause)

    def end(self) -> None:
        """The loop has ended."""
        self._is_running = False
        worker.progress(pause=math.inf)

    def must_save(self, step: int, device: Any) -> bool:
        """Return whether any worker has seen a notice. All workers must call it, and all get the same answer."""
        if not self._notice_every or step % self._notice_every:
            return False
        seen = torch.tensor([int(worker.notice() is not None)], device=device)
        if dist.is_available() and dist.is_initialized():
            dist.all_reduce(seen)
        return bool(seen.item())
