"""Compares tensors without copying them: between ranks, and between two moments."""

from __future__ import annotations

import ctypes
import pickle
import zlib
from collections.abc import Iterable
from functools import cache, lru_cache
from typing import Any

import torch

from rdzv_training.checkpoints.ranks import Ranks
from rdzv_training.plain.trees import Leaves, TreePath, is_dense, is_sharded

_FACTOR = 0x1E3779B97F4A7C15
_CHUNK_WORDS = 2**22
"""A checksum on a device needs eight bytes of temporary memory for each."""
_TINY_BYTES = 2**14
"""Below this size, a CRC takes less time than the calls of torch for a sum."""


def find_shared(checksums: dict[TreePath, int], ranks: Ranks) -> set[TreePath]:
    """On all ranks: return the paths at which rank 0 has the same checksum."""
    [count] = ranks.broadcast(len(checksums))
    numbers = list(checksums.values()) if ranks.rank == 0 else [0] * count
    of_rank_0 = set(ranks.broadcast(*numbers)) if count else set()
    return {path for path, checksum in checksums.items() if checksum in of_rank_0}


def sum_tensors(tensors: Leaves) -> dict[TreePath, int]:
    """Return a checksum of each dense tensor's path, shape, type and bytes."""
    # Queue all work on a device before the first wait for a result.
    sums = {path: _crc(tensor) if tensor.is_cpu else weigh_words(tensor) for path, tensor in tensors.items()}
    return {
        path: (int(sums[path]) + _sum_label(path, each.shape, each.dtype)) % 2**63 for path, each in tensors.items()
    }


def sum_value(value: object) -> int:
    """Return a checksum of a value that has no tensors."""
    return zlib.crc32(repr(value).encode())


@lru_cache(maxsize=2**16)  # each save has the same paths
def _sum_label(path: TreePath, shape: torch.Size, dtype: torch.dtype) -> int:
    return sum_value((path, *shape, dtype)) * _FACTOR


def _crc(tensor: torch.Tensor) -> int:
    if not tensor.numel():
        return 0
    compact = tensor.contiguous()
    return zlib.crc32(ctypes.memoryview_at(compact.data_ptr(), compact.nbytes, readonly=True))


def weigh_words(tensor: torch.Tensor) -> torch.Tensor:
    """Return a checksum, computed on the tensor's device. A plain sum would be the same for two permutations."""
    weights = _draw_weights(tensor.device)
    total = weights.new_zeros(())
    for chunk in _view_words(tensor).split(_CHUNK_WORDS):
        total = total * _FACTOR + (chunk * weights[: len(chunk)]).sum()
    return total


@cache
def _draw_weights(device: torch.device) -> torch.Tensor:
    generator = torch.Generator().manual_seed(0)
    return torch.randint(2**63 - 1, (_CHUNK_WORDS,), generator=generator, device="cpu").to(device)


def _view_words(tensor: torch.Tensor) -> torch.Tensor:
    """Return a tensor's bytes as a vector of integers, which have four bytes if its size allows that."""
    flat = tensor.detach().contiguous().as_strided((tensor.numel(),), (1,))
    if tensor.nbytes % 4:
        return flat.view(torch.uint8)

    is_aligned = flat.storage_offset() * flat.itemsize % 4 == 0
    return (flat if is_aligned else flat.clone()).view(torch.int32)


def sketch(leaves: Iterable[Any]) -> object:
    """Return a value that changes when these leaves do. It is cheaper than checksums, and valid only in this process.

    torch counts the changes of a tensor, except those through ``.data``. A plain sum shows these.
    """
    versions, sums, others = [], [], []
    for leaf in leaves:
        tensor = leaf.to_local() if is_sharded(leaf) else leaf
        if is_dense(tensor) and not tensor.is_inference():
            versions.append((tensor.data_ptr(), tensor._version))
            is_tiny = tensor.is_cpu and tensor.nbytes < _TINY_BYTES
            sums.append(_crc(tensor) if is_tiny else _view_words(tensor).sum(dtype=torch.int32))
        else:
            others.append(leaf)
    return versions, [int(each) for each in sums], pickle.dumps(others)
