"""Fingerprints of tensors. They read a sample of a large tensor, and do no arithmetic."""

from __future__ import annotations

import ctypes
import dataclasses
import hashlib
from collections.abc import Iterator, Mapping
from types import SimpleNamespace
from typing import Any

import torch

RUN_LENGTH = 64
"""A sample consists of runs of so many neighbours, spread over the tensor. Single numbers would each miss the cache."""

WEIGHT_RUNS = 32
DATA_RUNS = 1024
"""Data gets the larger sample, because much of it may be padding."""

MOST_NUMBERS = 32
"""For :func:`numbers_of`."""

_DEEPEST = 6
"""Containers are searched to this depth. They may refer to themselves."""

_PLAIN = (str, bytes, int, float)


def fingerprint_of_repr(value: object) -> str:
    """Return the fingerprint of a value's ``repr()``."""
    return _digest(repr(value).encode())


def fingerprint_of(value: Any, runs: int = WEIGHT_RUNS) -> str:
    """Return the fingerprint of one of the :func:`leaves`. Of a large tensor, only ``runs`` runs are read."""
    if isinstance(value, torch.Tensor):
        is_scalar = type(value) is torch.Tensor and not value.ndim
        sample = value if is_scalar else sample_of(value, runs)
        if sample.numel() != 1:
            size_in_bytes = sample.numel() * sample.element_size()
            raw_bytes = ctypes.string_at(sample.data_ptr(), size_in_bytes)
            return _digest(raw_bytes)
        value = sample.item()  # a single number is treated like a Python number, below

    if _is_array(value):
        if value.dtype.hasobject:  # its bytes are addresses, which differ in each process
            return fingerprint_of_repr(value.tolist())
        return _digest(value.tobytes())

    # Turn each number into a float: a counter may be an int before a save, and a float or a tensor after the load.
    return fingerprint_of_repr(float(value) if hasattr(value, "__float__") else value)


def sample_of(tensor: Any, runs: int = WEIGHT_RUNS) -> Any:
    """Return some numbers of this process's part of a tensor, side by side on the CPU."""
    tensor = tensor.detach()
    is_plain_and_dense = type(tensor) is torch.Tensor and not tensor.is_nested and tensor.layout == torch.strided
    if not is_plain_and_dense:
        tensor = _values_of(tensor)
    # A meta tensor has no values. Nor has one whose memory FSDP has freed.
    if tensor.is_meta or not tensor.untyped_storage().nbytes():
        return torch.empty(0, device="cpu")

    tensor = tensor.contiguous()
    size = tensor.numel()
    if size > runs * RUN_LENGTH:
        distance = (size - RUN_LENGTH) // (runs - 1)  # the first run is at the start, and the last one near the end
        # One row for each run. The rows begin ``distance`` numbers apart.
        tensor = tensor.as_strided((runs, RUN_LENGTH), (distance, 1)).contiguous()
    return tensor if tensor.is_cpu else tensor.cpu()


def numbers_of(tensor: Any) -> Any:
    """Return a few numbers from all over a tensor, for comparisons with a tolerance."""
    sample = sample_of(tensor).flatten()
    stride = max(1, len(sample) // MOST_NUMBERS)
    return sample[::stride][:MOST_NUMBERS].double()


def _values_of(tensor: Any) -> Any:
    """Return the dense tensor inside a sharded, nested, sparse or quantized one."""
    if hasattr(tensor, "to_local"):  # a DTensor
        tensor = tensor.to_local()
    if tensor.is_nested:
        return tensor.values()
    if tensor.layout != torch.strided:
        return tensor.to_sparse_coo().coalesce().values()
    if hasattr(tensor, "__tensor_flatten__"):  # a subclass that wraps other tensors, as for quantization
        inner_names = tensor.__tensor_flatten__()[0]
        return _values_of(getattr(tensor, inner_names[0]))
    return tensor


def leaves(value: Any, depth: int = 0) -> Iterator[Any]:
    """Yield the tensors, arrays, numbers, modules and plain lists in a batch or a state, in a fixed order."""
    if isinstance(value, (torch.Tensor, torch.nn.Module, int, float)) or type(value).__module__ == "numpy":
        yield value
        return

    if isinstance(value, Mapping):
        members = [value[key] for key in sorted(value, key=str)]
    elif isinstance(value, (list, tuple)):
        if value and all(isinstance(member, _PLAIN) for member in value):  # such as texts or token ids
            yield list(value)
            return
        members = list(value)
    elif dataclasses.is_dataclass(value):
        members = [getattr(value, field.name, None) for field in dataclasses.fields(value)]
    elif isinstance(value, SimpleNamespace) or hasattr(type(value), "to"):  # classes for batches have .to(device)
        members = [getattr(value, "__dict__", None)]
    else:
        return

    if depth < _DEEPEST:
        for member in members:
            yield from leaves(member, depth + 1)


def data_in(value: Any) -> list[Any]:
    """Return the leaves that can be training data. Single numbers cannot: they are counters and settings."""
    return [leaf for leaf in leaves(value) if isinstance(leaf, (torch.Tensor, list)) or _is_array(leaf)]


def _is_array(leaf: Any) -> bool:
    return hasattr(leaf, "tobytes") and bool(leaf.ndim)


def _digest(data: bytes) -> str:
    return hashlib.sha1(data, usedforsecurity=False).hexdigest()[:16]
