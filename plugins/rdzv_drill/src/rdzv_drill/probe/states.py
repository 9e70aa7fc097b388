"""Reads what a checkpoint must restore: the state of an optimizer, and of the objects around it."""

from __future__ import annotations

import gc
import weakref
from typing import Any

import torch

from .fingerprints import leaves, of_text, of_value
from .heap import instances
from .records import State
from .schedules import counters, drives, is_scheduler, outlook

SETTINGS = ("betas", "eps", "momentum", "weight_decay")
"""Of a group of parameters. Loading may add other keys that change nothing."""


def parameters_of(optimizer: Any) -> list[Any]:
    """Return the parameters of all groups."""
    return [parameter for group in optimizer.param_groups for parameter in group["params"]]


class States:
    """Of one process."""

    def __init__(self) -> None:
        self._numbers: dict[tuple[type, int], int] = {}
        self._owners: dict[int, int] = {}
        """By the id of a parameter, the first optimizer that has updated it."""
        self._trained: set[str] = set()
        """All fingerprints that trained parameters have had. A plain copy of one needs no checkpoint."""
        self._weights: dict[int, list[str]] = {}
        self._moments: set[str] = set()
        self._schedulers: list[weakref.ref[Any]] = []

    def is_trained(self, tensor: Any) -> bool:
        """Whether an optimizer updates this tensor."""
        return id(tensor) in self._owners

    def has_seen(self, fingerprint: str) -> bool:
        """Whether a weight has ever had this value, or the optimizer's state has it now."""
        return fingerprint in self._trained or fingerprint in self._moments

    def find_schedulers(self) -> None:
        """Search the heap. A scheduler that the script has replaced must not be found."""
        found = [weakref.ref(one) for one in instances(lambda kind: is_scheduler(kind) and kind.__weakrefoffset__ != 0)]
        if len(found) > max(1, len(self._schedulers)):
            gc.collect()
        self._schedulers = found

    def number_of(self, optimizer: Any) -> int:
        """Count the optimizers from 1. A new one for the same parameters gets the old number."""
        key = type(optimizer), id(next(iter(parameters_of(optimizer)), None))
        return self._numbers.setdefault(key, len(self._numbers) + 1)

    def read(self, optimizer: Any, scaler: Any = None) -> State:
        """Take the fingerprints before an update."""
        number, parameters = self.number_of(optimizer), parameters_of(optimizer)
        # If two optimizers share a parameter, the second one sees the arithmetic of the first.
        weights = [of_value(one) for one in parameters if self._owners.setdefault(id(one), number) == number]
        self._trained.update(weights)
        settings = [[group.get(name) for name in SETTINGS] for group in optimizer.param_groups]
        state = leaves([*(optimizer.state.get(one) for one in parameters), *settings])
        moments = [of_value(leaf) for leaf in state if not isinstance(leaf, torch.nn.Module)]
        before = self._weights.get(number, weights)
        self._weights[number], self._moments = weights, set(moments)
        moved = sum((old != new) << place for place, (old, new) in enumerate(zip(before, weights, strict=False)))
        schedulers = [one for reference in self._schedulers if drives(one := reference(), optimizer)]
        return State(
            weights=of_text(weights),
            moments=of_text(moments),
            rates=tuple(float(group["lr"]) for group in optimizer.param_groups if group.get("lr") is not None),
            schedules=tuple(sorted((type(one).__name__, outlook(one) or "") for one in schedulers)),
            scale=None if scaler is None else float(scaler.get_scale()),
            counters=dict(sorted(pair for one in schedulers for pair in counters(one).items())),
            moved=f"{moved:x}",
        )
