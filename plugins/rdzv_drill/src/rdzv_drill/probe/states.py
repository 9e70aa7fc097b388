"""Reads what a checkpoint must restore: the state of an optimizer, and of the objects around it."""

from __future__ import annotations

import gc
import weakref
from typing import Any

import torch

from .fingerprints import fingerprint_of, fingerprint_of_repr, leaves
from .heap import instances
from .records import State
from .schedules import counters, describe_future, drives, is_scheduler

SETTINGS = ("betas", "eps", "momentum", "weight_decay")
"""Of a group of parameters. Loading may add other keys that change nothing."""


def parameters_of(optimizer: Any) -> list[Any]:
    """Return the parameters of all groups."""
    return [parameter for group in optimizer.param_groups for parameter in group["params"]]


class States:
    """Reads the optimizers of this process, and remembers what it has seen."""

    def __init__(self) -> None:
        self._number_by_optimizer: dict[tuple[type, int], int] = {}
        """The number of each optimizer, by its class and the id of its first parameter."""
        self._owner_by_parameter: dict[int, int] = {}
        """By the id of a parameter, the first optimizer that has updated it."""
        self._seen_fingerprints: set[str] = set()
        """All fingerprints that trained parameters have had. A plain copy of one needs no checkpoint."""
        self._weights_by_optimizer: dict[int, list[str]] = {}
        """The latest fingerprints, by the number of the optimizer."""
        self._moments: set[str] = set()
        """The fingerprints of the state and settings of the optimizer that was read last."""
        self._schedulers: list[weakref.ref[Any]] = []

    def is_trained(self, tensor: Any) -> bool:
        """Whether an optimizer updates this tensor."""
        return id(tensor) in self._owner_by_parameter

    def has_seen(self, fingerprint: str) -> bool:
        """Whether a weight has ever had this value, or the optimizer's state has it now."""
        return fingerprint in self._seen_fingerprints or fingerprint in self._moments

    def find_schedulers(self) -> None:
        """Search the heap. A scheduler that the script has replaced must not be found."""
        found = [weakref.ref(scheduler) for scheduler in instances(_is_scheduler_with_weak_references)]
        # Among several new schedulers, some may be garbage. Collect those, so that their weak references die.
        if len(found) > max(1, len(self._schedulers)):
            gc.collect()
        self._schedulers = found

    def number_of(self, optimizer: Any) -> int:
        """Count the optimizers from 1. A new one for the same parameters gets the old number."""
        first_parameter = next(iter(parameters_of(optimizer)), None)
        key = type(optimizer), id(first_parameter)
        return self._number_by_optimizer.setdefault(key, len(self._number_by_optimizer) + 1)

    def read(self, optimizer: Any, scaler: Any = None) -> State:
        """Describe what a checkpoint must restore for this optimizer, just before its update.

        That is fingerprints of its weights and of its own state (``moments``), its rates, its schedulers, and the
        gradient scaler's scale. Also note which weights the previous update has changed.
        """
        number = self.number_of(optimizer)
        parameters = parameters_of(optimizer)

        weights = []
        for parameter in parameters:
            # A shared parameter counts only for its first optimizer. The second one sees it after the first has updated
            # it, and so not as it was loaded.
            owner = self._owner_by_parameter.setdefault(id(parameter), number)  # records it if it is the first
            if owner == number:
                weights.append(fingerprint_of(parameter))
        self._seen_fingerprints.update(weights)

        moments = _read_moments(optimizer, parameters)
        previous_weights = self._weights_by_optimizer.get(number, weights)  # before the first update, nothing has moved
        moved = _mask_of_changes(previous_weights, weights)
        self._weights_by_optimizer[number] = weights
        self._moments = set(moments)

        known_schedulers = (reference() for reference in self._schedulers)  # these are weak references
        schedulers = [scheduler for scheduler in known_schedulers if drives(scheduler, optimizer)]
        return State(
            weights=fingerprint_of_repr(weights),
            moments=fingerprint_of_repr(moments),
            rates=tuple(float(group["lr"]) for group in optimizer.param_groups if group.get("lr") is not None),
            # Describe each scheduler by its future rates if those are known, and otherwise by its counters.
            schedules=tuple(
                sorted((type(scheduler).__name__, describe_future(scheduler) or "") for scheduler in schedulers)
            ),
            scale=None if scaler is None else float(scaler.get_scale()),
            counters=dict(sorted(item for scheduler in schedulers for item in counters(scheduler).items())),
            moved=f"{moved:x}",  # in hexadecimal: a bit for each weight that the previous update has changed
        )


def _is_scheduler_with_weak_references(kind: type) -> bool:
    return is_scheduler(kind) and kind.__weakrefoffset__ != 0


def _read_moments(optimizer: Any, parameters: list[Any]) -> list[str]:
    settings = [[group.get(name) for name in SETTINGS] for group in optimizer.param_groups]
    states = [optimizer.state.get(parameter) for parameter in parameters]
    # A module is a leaf too, but it has no value to compare.
    return [fingerprint_of(leaf) for leaf in leaves([*states, *settings]) if not isinstance(leaf, torch.nn.Module)]


def _mask_of_changes(before: list[str], after: list[str]) -> int:
    """Return a number with a bit for each fingerprint that has changed."""
    mask = 0
    for index, (old, new) in enumerate(zip(before, after, strict=False)):
        if old != new:
            mask |= 1 << index
    return mask
