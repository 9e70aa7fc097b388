"""Reads and sets random generators: the global ones of a process, and those that a script has created."""

from __future__ import annotations

import base64
import json
import random
import sys
import zlib
from typing import Any

import torch


def read_generators(device: torch.device) -> str:
    """Return the states of the global generators. It draws no number.

    The result is text, so a checkpoint with it loads with ``weights_only`` and without rdzv-core.
    """
    states = {name: read_state(generator) for name, generator in list_global_generators(device).items()}
    return base64.b64encode(zlib.compress(json.dumps(states).encode())).decode()


def set_generators(state: str, device: torch.device) -> None:
    """Restore what :func:`read_generators` has returned. Skip a generator that only one of the two processes has."""
    states = json.loads(zlib.decompress(base64.b64decode(state)))
    for name, generator in list_global_generators(device).items():
        if name in states:
            set_state(generator, states[name])


def list_global_generators(device: torch.device) -> dict[str, Any]:
    """Return the global generators of Python, NumPy and torch, for the CPU and a CUDA ``device``."""
    found: dict[str, Any] = {"python": random, "cpu": torch.default_generator}
    if device.type == "cuda":
        found["cuda"] = _CudaGenerator(device)
    if numpy := sys.modules.get("numpy"):
        found["numpy"] = numpy.random
    return found


def is_generator(value: object) -> bool:
    """Whether it is a generator of torch, Python or NumPy that has a state."""
    if isinstance(value, torch.Generator | random.Random):
        return not isinstance(value, random.SystemRandom)
    numpy = sys.modules.get("numpy.random")
    return numpy is not None and isinstance(value, numpy.Generator | numpy.RandomState)


def read_state(generator: Any) -> Any:
    """Return a generator's state, in values that JSON can hold."""
    if isinstance(generator, torch.Generator | _CudaGenerator):
        return _to_hex(generator.get_state())
    if hasattr(generator, "getstate"):
        return generator.getstate()
    if hasattr(generator, "get_state"):
        return _replace_arrays(generator.get_state(legacy=False))
    return _replace_arrays(generator.bit_generator.state)


def set_state(generator: Any, state: Any) -> None:
    """Restore what :func:`read_state` has returned."""
    if isinstance(generator, torch.Generator | _CudaGenerator):
        generator.set_state(_from_hex(state))
    elif hasattr(generator, "setstate"):
        version, numbers, next_gauss = state
        generator.setstate((version, tuple(numbers), next_gauss))
    elif hasattr(generator, "set_state"):
        generator.set_state(state)
    else:
        generator.bit_generator.state = state


def seed(generator: Any, number: int) -> None:
    """Start a generator anew, from a number of 32 bits."""
    if hasattr(generator, "manual_seed"):
        generator.manual_seed(number)
    elif hasattr(generator, "seed"):
        generator.seed(number)
    else:
        generator.bit_generator.state = type(generator.bit_generator)(number).state


class _CudaGenerator:
    """The global generator of a GPU, whose own object exists only once CUDA has started."""

    def __init__(self, device: torch.device) -> None:
        self._device = device

    def get_state(self) -> torch.Tensor:
        return torch.cuda.get_rng_state(self._device)

    def set_state(self, state: torch.Tensor) -> None:
        torch.cuda.set_rng_state(state, self._device)

    def manual_seed(self, number: int) -> None:
        self.set_state(torch.Generator(self._device).manual_seed(number).get_state())


def _replace_arrays(state: Any) -> Any:
    if isinstance(state, dict):
        return {key: _replace_arrays(value) for key, value in state.items()}
    return state.tolist() if hasattr(state, "tolist") else state


def _to_hex(state: torch.Tensor) -> str:
    return bytes(state.tolist()).hex()


def _from_hex(text: str) -> torch.Tensor:
    return torch.frombuffer(bytearray.fromhex(text), dtype=torch.uint8)
