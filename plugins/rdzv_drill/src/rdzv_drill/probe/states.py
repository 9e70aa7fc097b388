"""Reads what a checkpoint must restore: the state of an optimizer, and of the objects around it."""

from __future__ import annotations

import gc
import weakref
from typing import Any

import torch

from .fingerprints import leaves, of_text, of_value
from .records import State
from .schedules import outlook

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
        self._modules: list[weakref.ref[Any]] = []
        self._schedulers: list[weakref.ref[Any]] = []

    def number_of(self, optimizer: Any) -> int:
        """Count the optimizers from 1. A new one for the same parameters gets the old number."""
        key = type(optimizer), id(next(iter(parameters_of(optimizer)), None))
        if not self._numbers:
            self._find_objects()
        return self._numbers.setdefault(key, len(self._numbers) + 1)

    def read(self, optimizer: Any, scaler: Any = None) -> State:
        """Take the fingerprints before an update."""
        number, parameters = self.number_of(optimizer), parameters_of(optimizer)
        # If two optimizers share a parameter, the second one sees the arithmetic of the first.
        weights = [of_value(one) for one in parameters if self._owners.setdefault(id(one), number) == number]
        self._trained.update(weights)
        settings = [[group.get(name) for name in SETTINGS] for group in optimizer.param_groups]
        moments = leaves([*(optimizer.state.get(one) for one in parameters), *settings])
        return State(
            weights=of_text(weights),
            moments=of_text([of_value(leaf) for leaf in moments if not isinstance(leaf, torch.nn.Module)]),
            rates=tuple(float(group["lr"]) for group in optimizer.param_groups if group.get("lr") is not None),
            schedules=self._schedules(optimizer),
            scale=None if scaler is None else float(scaler.get_scale()),
            copies=self._copies() if number == 1 else (),
        )

    def _find_objects(self) -> None:
        """Nothing leads from an optimizer to its scheduler or to a copy of its model, so search the heap once."""
        gc.collect()
        everything = gc.get_objects()
        kinds = set(map(type, everything))
        modules = {kind for kind in kinds if torch.nn.Module in kind.__mro__}
        schedulers = {kind for kind in kinds if torch.optim.lr_scheduler.LRScheduler in kind.__mro__}
        self._modules = [weakref.ref(one) for one in everything if type(one) in modules]
        self._schedulers = [weakref.ref(one) for one in everything if type(one) in schedulers]

    def _schedules(self, optimizer: Any) -> tuple[tuple[str, str], ...]:
        found = []
        for scheduler in (reference() for reference in self._schedulers):
            if getattr(getattr(scheduler, "optimizer", None), "param_groups", None) is optimizer.param_groups:
                found.append((type(scheduler).__name__, outlook(scheduler)))  # noqa: PERF401
        return tuple(sorted(found))

    def _copies(self) -> tuple[str, ...]:
        others = {
            id(one): one
            for reference in self._modules
            for one in getattr(reference(), "__dict__", {}).get("_parameters", {}).values()
            if isinstance(one, torch.Tensor) and id(one) not in self._owners and not torch.nn.parameter.is_lazy(one)
        }
        return tuple(sorted({of_value(one) for one in others.values()} - self._trained))
