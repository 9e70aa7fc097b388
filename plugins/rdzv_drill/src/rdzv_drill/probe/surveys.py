"""Makes surveys, lists of the tensors of the whole process.

A survey shows what no optimizer holds: buffers, frozen weights and moving averages. It is slow, so only the first
``SURVEYED_STEPS`` steps after a start, a load or a save may have one.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import replace
from typing import Any

import torch
from torch.utils.weak import WeakIdKeyDictionary

from . import guesses
from .fingerprints import fingerprint_of, leaves, numbers_of, sample_of
from .heap import instances
from .records import Role, TensorInfo
from .states import States, parameters_of

SURVEYED_STEPS = 2
"""One survey shows the state before a step, and the next one shows the result."""

Slot = tuple[int, str]
"""The id of a module and the name of its tensor; or the id of a tensor outside modules, and no name."""


class TensorSurveys:
    """Decides when this process needs a survey, and collects it."""

    def __init__(self, states: States) -> None:
        self._states = states
        self._steps_left = SURVEYED_STEPS
        self._last_save_step = 0
        """0 before the first save."""
        self._pending_survey: dict[Slot, TensorInfo] = {}
        """The survey of the update that runs now."""
        self._fingerprints_by_buffer: dict[Slot, set[str]] = defaultdict(set)
        """The fingerprints that each buffer has had since the previous update."""
        self._called_module_ids: set[int] = set()
        """Since the previous update."""
        self._surveyed_grad_modes: set[bool] = set()
        """The values of ``is_grad_enabled()`` with which the buffers were read since the previous update."""
        self._first_values: Any = WeakIdKeyDictionary()
        """The fingerprint that each tensor had in its first survey, as ``{owner: {name: fingerprint}}``.

        The owner is the tensor's module, or the tensor itself. This dict holds only a weak reference to it.
        """

    @property
    def is_first_step_to_survey(self) -> bool:
        """Whether this is the first step after a start, a load or a save."""
        return self._steps_left == SURVEYED_STEPS

    def note_load(self, step: int) -> None:
        """Survey the next steps, and read the buffers again."""
        may_be_resume = step <= guesses.LATEST_LOAD and not self._last_save_step
        if may_be_resume:
            self._steps_left = SURVEYED_STEPS
            self._surveyed_grad_modes.clear()

    def note_save(self, step: int) -> None:
        """Survey the next steps."""
        if step > self._last_save_step:
            self._steps_left = SURVEYED_STEPS
            self._last_save_step = step
            self._read_buffers()

    def note_module_call(self, module: Any) -> None:
        """The script or another module calls this module."""
        self._called_module_ids.add(id(module))

    def before_forward_pass(self) -> None:
        """Call this before a forward pass, which may change buffers."""
        # An evaluation may come before the step's own pass. So read the buffers once with gradients and once without.
        if self.is_first_step_to_survey and torch.is_grad_enabled() not in self._surveyed_grad_modes:
            self._surveyed_grad_modes.add(torch.is_grad_enabled())
            self._read_buffers()

    def list_tensors_if_due(self, optimizer: Any) -> None:
        """List the process's tensors before an update, if that is due. :meth:`take` returns the list after the update.

        Each tensor gets a name, a fingerprint and a role, such as trained weight or buffer.
        """
        if not self._steps_left:
            return
        objects = instances(_is_surveyed)
        modules = [found for found in objects if _is_module(type(found))]
        paths = _paths(modules)

        self._pending_survey = {}
        for owner, key, tensor, role in self._tensors(optimizer, modules, objects):
            name = f"{type(owner).__name__}.{key}" if key else f"a tensor of shape {list(tensor.shape)}"
            full_name = f"{paths[id(owner)]}.{key}" if id(owner) in paths else name

            # A tensor without values, such as a lazy or a fake one, keeps the role UNREADABLE.
            info = TensorInfo(name=name, full_name=full_name, role=Role.UNREADABLE)
            with suppress(Exception):
                if _has_memory(tensor):
                    info = self._describe(info, owner, key, tensor, role)
            self._pending_survey[id(owner), key] = info

    def take(self) -> tuple[TensorInfo, ...]:
        """Return the list of tensors made before this step, or nothing if there is none. Then begin anew.

        Each entry now also says whether the tensor's module was called since the previous update (``is_used``), and
        which values a buffer was seen to have in that time (``earlier``).
        """
        survey = []
        for (owner_id, name), info in self._pending_survey.items():
            earlier_values = tuple(self._fingerprints_by_buffer[owner_id, name])
            survey.append(replace(info, is_used=owner_id in self._called_module_ids, earlier=earlier_values))

        self._steps_left = max(0, self._steps_left - 1)
        self._pending_survey = {}
        self._fingerprints_by_buffer = defaultdict(set)
        self._called_module_ids = set()
        self._surveyed_grad_modes = set()
        return tuple(survey)

    def _read_buffers(self) -> None:
        for module in instances(_is_module):
            for name, buffer in _members(module, "_buffers"):
                with suppress(Exception):  # it may have no values
                    self._fingerprints_by_buffer[id(module), name].add(fingerprint_of(buffer))

    def _tensors(self, optimizer: Any, modules: list[Any], objects: list[Any]) -> Iterator[tuple[Any, str, Any, Role]]:
        """Yield the owner, the name, the tensor and its role.

        The owner is the tensor's module. A trained weight or a tensor outside modules is its own owner, without a name.
        """
        weights = parameters_of(optimizer)
        for weight in weights:
            yield weight, "", weight, Role.TRAINED

        # Any other tensor may be a moving average. The loops below rule out those that are something else: by their id,
        # or by their memory, because state_dict() returns new objects for the same memory.
        tensors = (found for found in objects if isinstance(found, torch.Tensor))
        unexplained = {id(tensor): tensor for tensor in tensors if not self._states.is_trained(tensor)}
        explained_memory = set(map(_address, weights))

        for module in modules:
            for name, buffer in _members(module, "_buffers"):
                role = _role_of_buffer(module, name)
                if role is not Role.BUFFER:  # unlike statistics and caches, an ordinary buffer may be an average
                    explained_memory.add(_address(buffer))
                yield module, name, buffer, role
            for name, parameter in _members(module, "_parameters"):
                unexplained.pop(id(parameter), None)
                if not self._states.is_trained(parameter):
                    yield module, name, parameter, Role.COPY

        # Rule out gradients and the optimizer's state, which have the shapes of the weights as an average does.
        gradients_and_states = [[weight.grad, optimizer.state.get(weight)] for weight in weights]
        for leaf in leaves(gradients_and_states):
            unexplained.pop(id(leaf), None)

        # Our Checkpoints keeps a copy of each tensor, from which it writes in the background.
        for holder in objects:
            if _holds_copies_for_saves(type(holder)):
                explained_memory.update(map(_address, leaves(vars(holder))))

        candidates = [tensor for tensor in unexplained.values() if _address(tensor) not in explained_memory]
        for average in _averages_among(candidates, weights):
            yield average, "", average, Role.COPY

    def _describe(self, info: TensorInfo, owner: Any, name: str, tensor: Any, role: Role) -> TensorInfo:
        """Return ``info`` with the tensor's role, its fingerprint and a few of its numbers.

        ``owner`` is the tensor's module, or the tensor itself. ``is_snapshot`` marks a weight that no optimizer trains,
        but that equals a past or present trained weight, or the optimizer's state.
        """
        fingerprint = fingerprint_of(tensor)
        is_float = tensor.is_floating_point()
        first_fingerprint = self._remember_first(owner, name, fingerprint)

        is_snapshot = role is Role.COPY and self._states.has_seen(fingerprint)
        return replace(
            info,
            role=role,
            value=fingerprint,
            has_changed=fingerprint != first_fingerprint,
            is_snapshot=is_snapshot,
            numbers=_finite_numbers(tensor) if is_float else (),
            epsilon=torch.finfo(tensor.dtype).eps if is_float else 0.0,
            is_on_cpu=tensor.is_cpu,
        )

    def _remember_first(self, owner: Any, name: str, fingerprint: str) -> str:
        """Store a tensor's fingerprint if this is its first survey. Return the fingerprint of that first survey."""
        of_owner: dict[str, str] = self._first_values.setdefault(owner, {})
        return of_owner.setdefault(name, fingerprint)


def _finite_numbers(tensor: Any) -> tuple[float, ...]:
    """Return a few numbers of a tensor, all finite: the drill later compares them by their distances."""
    finite = numbers_of(tensor).nan_to_num()
    return tuple(finite.tolist())


def _has_memory(tensor: Any) -> bool:
    """Not so on the meta device, or after FSDP has freed it. An empty tensor needs none."""
    return bool(sample_of(tensor).numel()) or not tensor.numel()


def _role_of_buffer(module: Any, name: str) -> Role:
    if "track_running_stats" in vars(module):  # such as BatchNorm
        return Role.STATISTICS
    if name in vars(module).get("_non_persistent_buffers_set", ()):
        return Role.CACHE
    return Role.BUFFER


def _address(tensor: Any) -> int:
    """Return the address of a plain tensor's memory, or else the id of the object."""
    if type(tensor) in (torch.Tensor, torch.nn.Parameter):
        with suppress(RuntimeError):  # a sparse tensor has none
            return tensor.data_ptr() or id(tensor)
    return id(tensor)


def _is_module(kind: type) -> bool:
    return torch.nn.Module in kind.__mro__


def _holds_copies_for_saves(kind: type) -> bool:
    return kind.__name__ == "Buffers" and kind.__module__ == "rdzv_training.plain.copies"


def _is_surveyed(kind: type) -> bool:
    return _is_module(kind) or kind.__name__ in ("Tensor", "Parameter", "DTensor") or _holds_copies_for_saves(kind)


def _paths(modules: list[Any]) -> dict[int, str]:
    """Return the name of each module within its outermost model, by id."""
    children = {id(child) for module in modules for _, child in _members(module, "_modules")}
    models = [module for module in modules if id(module) not in children]

    paths = {}
    for model in models:
        with suppress(Exception):  # it may be half built
            paths.update({id(module): path for path, module in model.named_modules(prefix=type(model).__name__)})
    return paths


def _members(module: Any, table: str) -> list[tuple[str, Any]]:
    """Return a module's own buffers, parameters or children, without a call of its code."""
    return [(name, member) for name, member in vars(module).get(table, {}).items() if member is not None]


def _averages_among(tensors: list[Any], weights: list[Any]) -> list[Any]:
    """Return the tensors that may be moving averages: each has the shape of a weight, and a similar direction."""
    weights_by_shape = defaultdict(list)
    for weight in weights:
        if weight.numel() > 1:  # a single number has only a sign, and no direction
            weights_by_shape[weight.shape].append(weight)

    similar = []
    samples: dict[object, Any] = {}  # of the weights, by shape
    for tensor in tensors:
        with suppress(Exception):  # it may have no values
            shape = tensor.shape
            if shape not in weights_by_shape or not tensor.is_floating_point():
                continue
            if shape not in samples:
                samples[shape] = torch.stack([numbers_of(weight) for weight in weights_by_shape[shape]])
            as_one_row = numbers_of(tensor)[None]  # it is compared with each row of the weights' samples
            similarities = torch.cosine_similarity(samples[shape], as_one_row)
            if similarities.max() > guesses.AVERAGE_SIMILARITY:
                similar.append(tensor)

    # A batch or a gradient may be similar by chance. So accept the tensors only if they cover most of the shapes.
    similar_shapes = {tensor.shape for tensor in similar}
    return similar if len(similar_shapes) > len(weights_by_shape) / 2 else []
