"""What the jobs of both trainers do with tensors."""

from __future__ import annotations

import hashlib
import random
from collections.abc import Mapping

import numpy
import torch


def seeded(seed: int) -> torch.Generator:
    return torch.Generator().manual_seed(seed)


def draw_noise() -> float:
    """Return a number between 0 and 1 that depends on the global generators of torch, Python and NumPy."""
    return (torch.rand(()).item() + random.random() + numpy.random.rand()) % 1


def small_network(dropout: float) -> torch.nn.Sequential:
    return torch.nn.Sequential(torch.nn.Linear(3, 4), torch.nn.Tanh(), torch.nn.Dropout(dropout), torch.nn.Linear(4, 1))


def digest(weights: Mapping[str, torch.Tensor]) -> str:
    """Return a hash of the bits. It rejects a model that has diverged, because all such models would be equal."""
    values = numpy.concatenate([weights[name].numpy().ravel() for name in sorted(weights)])
    assert numpy.isfinite(values).all(), "the training has diverged"
    return hashlib.sha1(values.tobytes()).hexdigest()[:10]
