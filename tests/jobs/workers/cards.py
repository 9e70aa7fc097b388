"""A GPU with NCCL, and a stand-in for it. They are all that differs between ``make test-gpu`` and its tests on CPUs."""

from __future__ import annotations

import ctypes
import fcntl
import os
import signal
import threading
import time
from collections.abc import Callable
from datetime import timedelta
from pathlib import Path
from typing import NoReturn

import torch
import torch.distributed as dist
from counter_notes import keep_notes

IS_FAKE = "RDZV_TEST_FAKE_GPU" in os.environ
IS_SHARED = "RDZV_TEST_SHARED_GPU" in os.environ
ECC_ERROR, DEVICE_ASSERT, REMOTE_ERROR = 214, 710, 6
"""Codes of CUDA and NCCL."""


def take_card(index: int) -> torch.device:
    """Make the card with this index the current one, or else the only card, which all workers then share."""
    if IS_SHARED:
        os.environ["NCCL_HOSTID"] = f"host-{index}"  # NCCL rejects two ranks of one host on the same GPU
    device = torch.device("cuda", 0 if IS_SHARED else index)
    torch.cuda.set_device(device)
    return device


class Gpu:
    """The card with this ``index``, in a process group of all workers. ``folder`` outlasts the rounds."""

    def __init__(self, index: int, folder: Path, *, connects: bool = True) -> None:
        self.device = take_card(index)
        self._index = index
        self._size_file = folder / f"bytes-of-card-{index}"
        self._group = None
        os.environ["LOCAL_RANK"] = str(self.device.index)  # without a device_id, nccl2 takes this card
        dist.init_process_group("nccl", device_id=self.device if connects else None)
        (folder / "backend").write_text(dist.group.WORLD._get_backend(self.device).name())
        if os.getenv("RDZV_TEST_RECORD") and os.environ["RDZV_ROUND"] == "1":
            keep_notes(folder / f"counters-{index}.json")

    def add_up(self, values: torch.Tensor) -> list[float]:
        """Return the sums over all workers. The wait is where the result is read."""
        dist.all_reduce(values, group=self._group)
        return list(values.tolist())

    def wait_with_gil(self, values: torch.Tensor) -> None:
        """Begin a collective, and wait for the card in a call that holds the GIL, as a launch into a full queue may."""
        dist.all_reduce(values)
        ctypes.PyDLL("libcuda.so.1").cuCtxSynchronize()

    def pass_around(self, values: torch.Tensor) -> None:
        """Send values from rank 0 to rank 1, and back. The wait is where the result is read."""
        rank = dist.get_rank()
        for transfer in (dist.recv, dist.send) if rank else (dist.send, dist.recv):
            transfer(values, 1 - rank)
        values.tolist()

    def capture_graph(self) -> Callable[[], None]:
        """Capture a collective in a CUDA graph. Return what replays it, and waits for the result."""
        values, graph = torch.zeros(1, device=self.device), torch.cuda.CUDAGraph()
        self.add_up(values)  # NCCL must not connect during a capture
        with torch.cuda.graph(graph):
            dist.all_reduce(values)

        def replay() -> None:
            graph.replay()
            values.tolist()

        return replay

    def shorten_timeout(self) -> None:
        """Let the watchdog give the next collectives up soon. All workers call this in the same step."""
        self._group = dist.new_group(timeout=timedelta(seconds=5 if IS_FAKE else 20))
        self.add_up(torch.zeros(1, device=self.device))  # a wait for the connection would be another case

    def take_most_memory(self) -> None:
        """Take so much that a second process cannot do the same."""
        if IS_SHARED and self._index == 0:  # the worker that will crash needs that memory
            return
        if not self._size_file.exists():
            free, _ = torch.cuda.mem_get_info(self.device)
            self._size_file.write_text(str(free * 6 // 10))
        self._memory = torch.empty(int(self._size_file.read_text()), dtype=torch.uint8, device=self.device)

    def take_too_much_memory(self) -> None:
        total = torch.cuda.get_device_properties(self.device).total_memory
        torch.empty(16 * total, dtype=torch.uint8, device=self.device)

    def index_out_of_range(self) -> None:
        if IS_FAKE:
            ctypes.CDLL(None).fake_card_error(DEVICE_ASSERT)
        torch.zeros(1, device=self.device)[torch.tensor([7], device=self.device)].item()

    def build_model(self) -> None:
        """DDP's constructor raises an error of its own if its first collective has no result."""
        torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(2, 2).to(self.device), process_group=self._group)

    def break_card(self, values: torch.Tensor) -> None:
        """Only on the fake: an ECC error during a collective, while the main thread does something else."""
        dist.all_reduce(values)
        ctypes.CDLL(None).fake_card_error(ECC_ERROR)

    def lose_link(self) -> None:
        """Only on the fake: during the next collective, NCCL finds that its peer has gone."""
        threading.Timer(1.0, ctypes.CDLL(None).fake_link_error, [REMOTE_ERROR]).start()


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

    def wait_with_gil(self, values: torch.Tensor) -> None:
        dist.all_reduce(values, async_op=True)
        mutex = ctypes.create_string_buffer(64)
        for _ in range(2):
            ctypes.PyDLL(None).pthread_mutex_lock(mutex)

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
