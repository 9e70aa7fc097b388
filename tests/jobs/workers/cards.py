"""A GPU with NCCL, and a stand-in for it. They are all that differs between ``make test-gpu`` and its tests on CPUs."""

from __future__ import annotations

import fcntl
import os
import signal
import time
from datetime import timedelta
from pathlib import Path
from typing import NoReturn

import torch
import torch.distributed as dist


class Gpu:
    """The card with this ``index``, in a process group of all workers. ``folder`` outlasts the rounds."""

    def __init__(self, index: int, folder: Path) -> None:
        self.device = torch.device("cuda", index)
        self._size_file = folder / f"bytes-of-card-{index}"
        self._group = None
        torch.cuda.set_device(self.device)
        dist.init_process_group("nccl", device_id=self.device)

    def add_up(self, values: torch.Tensor) -> list[float]:
        """Return the sums over all workers. The wait is where the result is read."""
        dist.all_reduce(values, group=self._group)
        return list(values.tolist())

    def shorten_timeout(self) -> None:
        """Let the watchdog give the next collectives up soon. All workers call this in the same step."""
        self._group = dist.new_group(timeout=timedelta(seconds=20))
        self.add_up(torch.zeros(1, device=self.device))  # a wait for the connection would be another case

    def take_most_memory(self) -> None:
        """Take so much that a second process cannot do the same."""
        if not self._size_file.exists():
            free, _ = torch.cuda.mem_get_info(self.device)
            self._size_file.write_text(str(free * 6 // 10))
        self._memory = torch.empty(int(self._size_file.read_text()), dtype=torch.uint8, device=self.device)

    def take_too_much_memory(self) -> None:
        total = torch.cuda.get_device_properties(self.device).total_memory
        torch.empty(16 * total, dtype=torch.uint8, device=self.device)

    def index_out_of_range(self) -> None:
        torch.zeros(1, device=self.device)[torch.tensor([7], device=self.device)].item()


class StandIn:
    """gloo on the CPU, with what we have read about CUDA and NCCL.

    A worker outlives its peers, and runs no signal handler while it waits. After a timeout it prints a line and aborts.
    Its memory is free when its forks have ended too.
    """

    def __init__(self, index: int, folder: Path) -> None:
        self.device = torch.device("cpu")
        self._memory_file = folder / f"memory-of-card-{index}"
        self._timeout = 600.0
        dist.init_process_group("gloo")

    def add_up(self, values: torch.Tensor) -> list[float]:
        deadline = time.monotonic() + self._timeout
        try:
            dist.all_reduce(values, async_op=True).wait(timedelta(seconds=self._timeout))
        except RuntimeError:
            self._abort_at(deadline)
        return list(values.tolist())

    def shorten_timeout(self) -> None:
        self._timeout = 1.0

    def take_most_memory(self) -> None:
        try:
            fcntl.flock(os.open(self._memory_file, os.O_CREAT | os.O_WRONLY), fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            self.take_too_much_memory()

    def take_too_much_memory(self) -> None:
        raise torch.OutOfMemoryError("CUDA out of memory. Tried to allocate 1.25 TiB.")

    def index_out_of_range(self) -> None:
        raise RuntimeError("CUDA error: device-side assert triggered")

    def _abort_at(self, deadline: float) -> NoReturn:
        for number in (signal.SIGTERM, signal.SIGCHLD):  # a DataLoader handles the second
            if callable(signal.getsignal(number)):
                signal.signal(number, signal.SIG_IGN)
        time.sleep(max(0.0, deadline - time.monotonic()))
        error = "Watchdog caught collective operation timeout: WorkNCCL(OpType=ALLREDUCE)"
        line = f"[rank{dist.get_rank()}]: Process group watchdog thread terminated with exception: {error}\n"
        os.write(2, line.encode())
        os.abort()
