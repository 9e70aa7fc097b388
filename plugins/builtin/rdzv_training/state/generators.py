"""Reads and sets the global random generators of a process."""

from __future__ import annotations

import base64
import json
import random
import sys
import zlib

import torch


def read_generators(device: torch.device) -> str:
    """Return the states of the global generators of Python, NumPy and torch, for the CPU and a CUDA ``device``.

    It draws no number. The result is text, so a checkpoint with it loads with ``weights_only`` and without rdzv-core.
    """
    states = {"python": random.getstate(), "cpu": _to_hex(torch.get_rng_state())}
    if device.type == "cuda":
        states["cuda"] = _to_hex(torch.cuda.get_rng_state(device))
    if numpy := sys.modules.get("numpy"):
        states["numpy"] = numpy.random.get_state(legacy=False)

    text = json.dumps(states, default=lambda array: array.tolist())
    return base64.b64encode(zlib.compress(text.encode())).decode()


def set_generators(state: str, device: torch.device) -> None:
    """Restore what :func:`read_generators` has returned. Skip a generator that only one of the two processes has."""
    states = json.loads(zlib.decompress(base64.b64decode(state)))

    version, numbers, next_gauss = states["python"]
    random.setstate((version, tuple(numbers), next_gauss))
    torch.set_rng_state(_from_hex(states["cpu"]))
    if device.type == "cuda" and "cuda" in states:
        torch.cuda.set_rng_state(_from_hex(states["cuda"]), device)
    if "numpy" in states and (numpy := sys.modules.get("numpy")):
        numpy.random.set_state(states["numpy"])


def _to_hex(state: torch.Tensor) -> str:
    return bytes(state.tolist()).hex()


def _from_hex(text: str) -> torch.Tensor:
    return torch.frombuffer(bytearray.fromhex(text), dtype=torch.uint8)
