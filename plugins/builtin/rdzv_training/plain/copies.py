"""Copies tensors into the host's memory, so that the training can go on while a thread writes them."""

from __future__ import annotations

import logging
import socket
from dataclasses import dataclass
from typing import Any

import torch

from rdzv_core.kit.limits import available_memory
from rdzv_training.checkpoints.ranks import Ranks
from rdzv_training.plain.checksums import sum_value
from rdzv_training.plain.trees import Leaves, TreePath

logger = logging.getLogger("rdzv_core.worker")

_USABLE_SHARE = 0.8
"""Of the available memory. The rest is left to the training and to the cache of the files."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Copies:
    """The copies of one save."""

    tensors: Leaves
    events: list[Any]
    """One for each GPU."""

    def wait(self) -> None:
        """Wait until the GPUs have filled the tensors."""
        for event in self.events:
            event.synchronize()


class Buffers:
    """Memory that is allocated and pinned once, and serves each save. ``rdzv drill`` knows this class by name."""

    def __init__(self, ranks: Ranks) -> None:
        self._ranks = ranks
        self._buffers: Leaves = {}
        self._has_logged_shortage = False

    def copy(self, tensors: Leaves) -> Copies | None:
        """On all ranks: copy dense tensors, or return None if the memory is short. The last copies become invalid."""
        twins = _find_twins(tensors)
        originals = {path: tensor for path, tensor in tensors.items() if path not in twins}
        self._buffers = {path: buffer for path, buffer in self._buffers.items() if _fits(originals.get(path), buffer)}

        new = {path: tensor for path, tensor in originals.items() if path not in self._buffers}
        if not self._has_room(sum(tensor.nbytes for tensor in new.values())):
            return None

        with torch.inference_mode(False), torch.no_grad():
            for path, tensor in new.items():
                self._buffers[path] = torch.empty_like(tensor, device="cpu", pin_memory=tensor.is_cuda)

            # A GPU copies on the training's own stream, so no later kernel can tear a copy, and Python need not wait.
            gpus = set()
            for path, tensor in originals.items():
                self._buffers[path].copy_(tensor, non_blocking=tensor.is_cuda)
                if tensor.is_cuda:
                    gpus.add(tensor.device)

        events = [torch.cuda.current_stream(gpu).record_event(torch.cuda.Event(blocking=True)) for gpu in gpus]
        copied = self._buffers | {path: self._buffers[original] for path, original in twins.items()}
        return Copies(tensors=copied, events=events)

    def release(self) -> None:
        """Give the memory back."""
        self._buffers = {}

    def _has_room(self, own_bytes: int) -> bool:
        """On all ranks: whether this host can afford the new buffers of all its ranks."""
        if not self._ranks.is_true_on_any(own_bytes > 0):
            return True

        available = available_memory()  # before the collective, after which the other ranks allocate
        host = sum_value(socket.gethostname())
        needs = self._ranks.gather(host, own_bytes)
        needed = sum(size for other_host, size in needs if other_host == host)
        if not own_bytes or needed <= _USABLE_SHARE * available:
            return True

        if not self._has_logged_shortage:
            self._has_logged_shortage = True
            logger.warning(
                "Saves stop the training until they are written. To write in the background, this host needs %.0f MB "
                "for a copy, and it has %.0f MB available.",
                needed / _USABLE_SHARE / 1e6,
                available / 1e6,
            )
        return False


def _find_twins(tensors: Leaves) -> dict[TreePath, TreePath]:
    """Return the paths whose tensor has an earlier path too, as tied weights do, each with that earlier path."""
    twins = {}
    first_by_address: dict[int, TreePath] = {}
    for path, tensor in tensors.items():
        first_path = first_by_address.setdefault(tensor.data_ptr(), path)
        if first_path is not path and _describe_view(tensors[first_path]) == _describe_view(tensor):
            twins[path] = first_path
    return twins


def _describe_view(tensor: torch.Tensor) -> object:
    return tensor.device, tensor.dtype, tensor.shape, tensor.stride()


def _fits(tensor: torch.Tensor | None, buffer: torch.Tensor) -> bool:
    return tensor is not None and tensor.dtype is buffer.dtype and tensor.shape == buffer.shape
