"""What the jobs of both trainers do with tensors."""

from __future__ import annotations

import hashlib
import random
from collections.abc import Iterable, Mapping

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
    hashed = hashlib.sha1()
    for name in sorted(weights):
        tensor = weights[name].detach().cpu()
        assert tensor.isfinite().all(), "the training has diverged"
        hashed.update(tensor.flatten().contiguous().view(torch.uint8).numpy())
    return hashed.hexdigest()[:10]


def digest_training(model: torch.nn.Module, optimizers: Iterable[torch.optim.Optimizer]) -> str:
    """Hash all parameters, buffers and optimizer states in memory, whether or not a checkpoint holds them."""
    tensors = dict(model.named_parameters()) | dict(model.named_buffers())
    for number, optimizer in enumerate(optimizers):
        for index, state in optimizer.state_dict()["state"].items():
            values = {name: value for name, value in state.items() if value is not None}
            tensors |= {f"optimizer {number} {index} {name}": torch.as_tensor(value) for name, value in values.items()}
    return digest(tensors)
