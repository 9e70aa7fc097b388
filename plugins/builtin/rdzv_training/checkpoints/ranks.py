"""How the ranks of a job agree. A program without a process group is a job of one rank.

Each method is one all-reduce on the default group, so only the thread that trains may call it. An all-reduce also
serves as barrier and as broadcast, because every backend has it, and it needs neither NumPy nor a device id.
"""

from __future__ import annotations

import os
import sys
from collections import deque
from collections.abc import Sequence
from enum import IntEnum
from itertools import batched

from rdzv_launcher.for_training import TrainingRefused

_recent_views: deque[object] = deque(maxlen=16)
"""Views of the last tensors that were reduced. They must outlive the process group, or the worker can hang at its exit.

A thread of gloo releases a tensor shortly after the collective has returned. If no view refers to that tensor, the
thread needs the GIL. But when DDP frees the process group, it holds the GIL while it waits for that thread.

On a busy host, that thread can be several collectives behind, so the last view alone is not enough.
"""

_PIECE_BITS = 16
"""The size of the pieces in which a number travels if the device would round it. A float32 holds 24 bits."""

_REFUSED = -1
"""Stands for the step of a rank that has refused to train."""


class Vote(IntEnum):
    """What a rank knows after a step. The highest vote of any rank decides.

    It is a single number, because gloo needs several times as long for more.
    """

    IDLE = 0
    BUSY = 1
    """The background thread still works."""
    SAVE_IS_DUE = 2
    NOTICE = 3


class Ranks:
    """The ranks of the default process group. All must make the same calls."""

    def __init__(self) -> None:
        self.rank = 0
        self.world = 1
        self._device: str | None = None
        """None without a process group."""

        dist = sys.modules.get("torch.distributed")  # a program that has not imported it has no group
        if dist is not None and dist.is_available() and dist.is_initialized():
            self.rank = dist.get_rank()
            self.world = dist.get_world_size()
            self._device = choose_device(dist.get_backend_config())
        elif os.environ.get("WORLD_SIZE", "1") != "1":
            raise RuntimeError(
                f"WORLD_SIZE is {os.environ['WORLD_SIZE']}, but there is no process group. "
                "Call init_process_group() before you create Checkpoints."
            )

    def barrier(self) -> None:
        """Wait for all ranks."""
        self._all_reduce_max([0])

    def broadcast(self, *numbers: int) -> list[int]:
        """Return rank 0's numbers, which must not be negative. Each rank passes equally many."""
        own = numbers if self.rank == 0 else [0] * len(numbers)

        # Some devices reduce integers as float32, which rounds large ones. There, send each number in small pieces.
        # Elsewhere do not split them, because the job may have ranks of 0.1.27, which does not.
        if not rounds_integers(self._device):
            return self._all_reduce_max(own)

        shifts = range(0, 64, _PIECE_BITS)
        own_pieces = [(number >> shift) % 2**_PIECE_BITS for number in own for shift in shifts]
        pieces = iter(self._all_reduce_max(own_pieces))
        return [sum(next(pieces) << shift for shift in shifts) for _ in own]

    def highest(self, number: int) -> int:
        """Return the highest number of any rank."""
        [highest] = self._all_reduce_max([number])
        return highest

    def is_true_on_any(self, fact: bool) -> bool:
        """Whether a fact is true on at least one rank."""
        return bool(self.highest(fact))

    def are_true_on_any(self, facts: Sequence[bool]) -> list[bool]:
        """Return for each fact whether it is true on at least one rank."""
        return [bool(number) for number in self._all_reduce_max(facts)]

    def gather(self, *numbers: int) -> list[tuple[int, ...]]:
        """Return the numbers of each rank, which must not be negative. Each rank passes equally many."""
        slots = [number if rank == self.rank else 0 for rank in range(self.world) for number in numbers]
        return list(batched(self._all_reduce_max(slots), len(numbers), strict=True))

    def vote(self, own: Vote) -> Vote:
        """Return the vote that decides."""
        return Vote(self.highest(own.value))

    def require_same_step(self, step: int) -> None:
        """Raise on all ranks if one is at another step, or has called :meth:`report_refusal` instead."""
        highest_step, negated_lowest_step = self._all_reduce_max([step, -step])
        lowest_step = -negated_lowest_step
        if lowest_step == _REFUSED:
            raise TrainingRefused("Rank 0 has refused to train. Its error gives the cause and the remedy.")
        if lowest_step != highest_step:
            raise RuntimeError(
                f"The ranks are at different steps, from {lowest_step} to {highest_step}. "
                "All ranks must make the same calls of Checkpoints, with the same step."
            )

    def report_refusal(self) -> None:
        """On rank 0: make the other ranks raise in :meth:`require_same_step`, where they wait for this one."""
        self._all_reduce_max([_REFUSED, -_REFUSED])

    def _all_reduce_max(self, numbers: Sequence[int]) -> list[int]:
        """Return, for each position in ``numbers``, the highest value of any rank."""
        if self._device is None:
            return list(numbers)

        import torch

        # Keep a view of the tensor. Otherwise gloo's thread needs the GIL to free it, which can hang the worker's exit.
        with torch.inference_mode(False):  # in that mode, a view does not refer to its tensor
            tensor = torch.tensor(numbers, dtype=torch.int64, device=self._device)
            _recent_views.append(torch.unsqueeze(tensor, 0))  # any view will do
        torch.distributed.all_reduce(tensor, torch.distributed.ReduceOp.MAX)
        return list(tensor.tolist())  # waits for the GPU


def choose_device(backend_config: str) -> str:
    """Return the kind of device on which a group trains. Its configuration reads like ``cpu:gloo,cuda:nccl``."""
    for pair in backend_config.split(","):
        device, _, backend = pair.partition(":")
        if backend != "gloo":  # gloo also lists cuda on a host that has none
            return device
    return "cpu"


def rounds_integers(device: str | None) -> bool:
    """Whether this kind of device is Gaudi or Trainium, which reduce integers as float32."""
    if device == "xla":  # this may also be a TPU; torch_xla sets the variable unless the user has
        return os.environ.get("PJRT_DEVICE") == "NEURON"
    return device in ("hpu", "neuron")
