"""Keeps the precision of an optimizer's state through a resume.

torch casts a loaded state to the type of its weight. Adafactor, for one, keeps float32 beside bfloat16 weights.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable
from contextlib import AbstractContextManager, nullcontext
from typing import Any

import torch


def count_weight_types(optimizers: Iterable[Any]) -> dict[str, int]:
    """Return how many weights of each type these optimizers train. A callback stores that in each checkpoint."""
    groups = [group for optimizer in optimizers for group in optimizer.param_groups]
    return dict(Counter(str(weight.dtype) for group in groups for weight in group["params"]))


def undo_casts(optimizer: Any, saved: dict[str, Any]) -> None:
    """Give a state that was just loaded from ``saved`` its saved types back. Only torch 2.15 leaves work for this."""
    numbers = [number for group in saved["param_groups"] for number in group["params"]]
    weights = [weight for group in optimizer.param_groups for weight in group["params"]]
    for number, weight in zip(numbers, weights, strict=True):
        for key, value in saved["state"].get(number, {}).items():
            loaded = optimizer.state[weight].get(key)
            if key != "step" and torch.is_tensor(value) and torch.is_tensor(loaded) and loaded.dtype != value.dtype:
                optimizer.state[weight][key] = value.to(loaded.device)


def keep_state_types(optimizers: Iterable[Any], saved_weight_types: object) -> AbstractContextManager[object]:
    """Return a context in which the optimizers load their states in the saved types.

    ``saved_weight_types`` is what the checkpoint has of :func:`count_weight_types`, or None.
    """
    # If the script now builds its model in another type, Adam needs the cast.
    if saved_weight_types != count_weight_types(optimizers):
        return nullcontext()

    preserve = getattr(torch.optim, "preserve_state_dtype_on_load", nullcontext)  # new in torch 2.16
    return preserve()
