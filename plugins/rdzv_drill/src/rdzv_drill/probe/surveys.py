"""Lists the tensors of the whole process. That is slow, so it happens only after a start, a load and a save."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import replace
from typing import Any

import torch
from torch.utils.weak import WeakIdKeyDictionary

from .fingerprints import leaves, numbers_of, of_value, sample_of
from .heap import instances
from .records import Held, Role
from .states import States, parameters_of

STEPS = 2
"""One survey shows the state before a step, and the next one shows the result."""

LATEST_LOAD = 100
"""A load after this step is part of the training, as for a target network."""

Slot = tuple[int, str]
"""The id of a module and the name of its tensor; or the id of a tensor outside modules, and no name."""


class Surveys:
    """Of one process."""

    def __init__(self, states: States) -> None:
        self._states = states
        self._steps_left, self._saved_at = STEPS, 0
        self._found: dict[Slot, Held] = {}
        self._buffers: dict[Slot, set[str]] = defaultdict(set)
        self._called: set[int] = set()
        self._grad_modes: set[bool] = set()
        self._first_values: Any = WeakIdKeyDictionary()

    @property
    def is_beginning(self) -> bool:
        """Whether this is the first step after a start, a load or a save."""
        return self._steps_left == STEPS

    def note_load(self, step: int) -> None:
        """Survey the next steps, and read the buffers again."""
        if step <= LATEST_LOAD and not self._saved_at:
            self._steps_left = STEPS
            self._grad_modes.clear()

    def note_save(self, step: int) -> None:
        """Survey the next steps."""
        if step > self._saved_at:
            self._steps_left, self._saved_at = STEPS, step
            self._read_buffers()

    def note_use(self, module: Any) -> None:
        """The script or another module calls this module."""
        self._called.add(id(module))

    def note_call(self) -> None:
        """Call this before a forward pass, which may change buffers."""
        if self.is_beginning and torch.is_grad_enabled() not in self._grad_modes:
            self._grad_modes.add(torch.is_grad_enabled())
            self._read_buffers()

    def read(self, optimizer: Any) -> None:
        """Take the fingerprints before an update."""
        if not self._steps_left:
            return
        objects = instances(lambda kind: _is_module(kind) or kind.__name__ in ("Tensor", "Parameter", "DTensor"))
        self._found, paths = {}, _paths([one for one in objects if _is_module(type(one))])
        for owner, key, tensor, role in self._tensors(optimizer, objects):
            name = f"{type(owner).__name__}.{key}" if key else f"a tensor of shape {list(tensor.shape)}"
            full_name = f"{paths[id(owner)]}.{key}" if id(owner) in paths else name
            held = Held(name=name, full_name=full_name, role=Role.UNREADABLE)
            with suppress(Exception):  # such as lazy and fake tensors, which have no values
                if sample_of(tensor).numel() or not tensor.numel():
                    held = self._describe(held, owner, key, tensor, role)
            self._found[id(owner), key] = held

    def take(self) -> tuple[Held, ...]:
        """Return the survey of the step that ends; empty if it has none."""
        survey = tuple(
            replace(held, is_used=slot[0] in self._called, earlier=tuple(self._buffers[slot]))
            for slot, held in self._found.items()
        )
        self._steps_left = max(0, self._steps_left - 1)
        self._found, self._buffers, self._called, self._grad_modes = {}, defaultdict(set), set(), set()
        return survey

    def _read_buffers(self) -> None:
        for module in instances(_is_module):
            for name, buffer in _members(module, "_buffers"):
                with suppress(Exception):
                    self._buffers[id(module), name].add(of_value(buffer))

    def _tensors(self, optimizer: Any, objects: list[Any]) -> Iterator[tuple[Any, str, Any, Role]]:
        """Yield the owner, the name, the tensor and its role."""
        weights = parameters_of(optimizer)
        yield from ((one, "", one, Role.TRAINED) for one in weights)
        loose = {id(one): one for one in objects if isinstance(one, torch.Tensor) and not self._states.is_trained(one)}
        # By address, because state_dict() returns other objects for the same memory.
        known = set(map(_address, weights))
        for module in (one for one in objects if _is_module(type(one))):
            for name, buffer in _members(module, "_buffers"):
                role = Role.CACHE if name in vars(module).get("_non_persistent_buffers_set", ()) else Role.BUFFER
                role = Role.STATISTICS if "track_running_stats" in vars(module) else role
                if role is not Role.BUFFER:  # other buffers may hold an average
                    known.add(_address(buffer))
                yield module, name, buffer, role
            for name, parameter in _members(module, "_parameters"):
                loose.pop(id(parameter), None)
                if not self._states.is_trained(parameter):
                    yield module, name, parameter, Role.COPY
        for other in leaves([[one.grad, optimizer.state.get(one)] for one in weights]):
            loose.pop(id(other), None)
        others = [one for one in loose.values() if _address(one) not in known]
        yield from ((one, "", one, Role.COPY) for one in _averages_among(others, weights))

    def _describe(self, held: Held, owner: Any, name: str, tensor: Any, role: Role) -> Held:
        value, is_float = of_value(tensor), tensor.is_floating_point()
        return replace(
            held,
            role=role,
            value=value,
            has_changed=self._first_values.setdefault(owner, {}).setdefault(name, value) != value,
            is_snapshot=role is Role.COPY and self._states.has_seen(value),
            numbers=tuple(numbers_of(tensor).nan_to_num().tolist()) if is_float else (),
            epsilon=torch.finfo(tensor.dtype).eps if is_float else 0.0,
            is_on_cpu=tensor.is_cpu,
        )


def _address(tensor: Any) -> int:
    with suppress(RuntimeError):  # a sparse tensor has none
        return (type(tensor) in (torch.Tensor, torch.nn.Parameter) and tensor.data_ptr()) or id(tensor)
    return id(tensor)


def _is_module(kind: type) -> bool:
    return torch.nn.Module in kind.__mro__


def _paths(modules: list[Any]) -> dict[int, str]:
    """Return the name of each module within its outermost model, by id."""
    paths, children = {}, {id(child) for module in modules for _, child in _members(module, "_modules")}
    for model in (one for one in modules if id(one) not in children):
        with suppress(Exception):  # it may be half built
            paths.update({id(one): path for path, one in model.named_modules(prefix=type(model).__name__)})
    return paths


def _members(module: Any, table: str) -> list[tuple[str, Any]]:
    return [(name, one) for name, one in vars(module).get(table, {}).items() if one is not None]


def _averages_among(tensors: list[Any], weights: list[Any]) -> list[Any]:
    """An average has the shape of a weight, and points in a similar direction.

    A batch or a gradient may do so by chance, but not for most of the model's shapes.
    """
    by_shape, found = defaultdict(list), []
    for weight in weights:
        if weight.numel() > 1:
            by_shape[weight.shape].append(weight)
    samples: dict[object, Any] = {}
    for tensor in tensors:
        with suppress(Exception):
            if (shape := tensor.shape) in by_shape and tensor.is_floating_point():
                if shape not in samples:
                    samples[shape] = torch.stack([numbers_of(weight) for weight in by_shape[shape]])
                if torch.cosine_similarity(samples[shape], numbers_of(tensor)[None]).max() > 0.5:
                    found.append(tensor)
    return found if 2 * len({one.shape for one in found}) > len(by_shape) else []
