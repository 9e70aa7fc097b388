"""Collects the data of the next update: what enters the model, and what the loaders deliver."""

from __future__ import annotations

import weakref
from collections import deque
from dataclasses import dataclass
from typing import Any

import torch

from .fingerprints import DATA_RUNS, data_in, fingerprint_of, leaves
from .loaders import Epoch
from .randomness import random_states
from .records import Batch, Delivery, Input

MOST_CALLS = 10_000
"""Of one update. The limit bounds the memory of a process that never makes one."""


@dataclass(kw_only=True)
class Call:
    """An outermost call of a module or of a compiled function."""

    inputs: tuple[Input, ...]
    random: dict[str, str]
    has_backward: bool = False

    def note_backward(self, _gradient: object) -> None:
        """The hook of the call's outputs."""
        self.has_backward = True


class Batches:
    """Collects the calls of the model, and the batches that loaders deliver, from one optimizer update to the next."""

    def __init__(self) -> None:
        self._calls: deque[Call] = deque(maxlen=MOST_CALLS)
        self._deliveries: dict[str, Delivery] = {}
        self._update_count = 0
        self._random: dict[str, str] = {}
        """The state of each global RNG at the end of the last call or update."""
        self._drawn: set[str] = set()
        """The global RNGs that were used outside the model."""
        self._output_storages: weakref.WeakValueDictionary[int, Any] = weakref.WeakValueDictionary()
        """Of the modules, by id. They identify an output even after ``detach()``."""

    def enter(self, arguments: object) -> Call | None:
        """Record a call of the model: fingerprints of its inputs, and the states of the random generators.

        An input ``is_computed`` if it is a parameter or a computed result, not plain data. Return None for a call
        without gradients, which trains nothing.
        """
        if not torch.is_grad_enabled():
            return None
        random = random_states()
        # A global RNG whose state has changed since the last call or update was used outside the model.
        self._drawn |= {name for name, state in self._random.items() if random.get(name) != state}

        # ``data_in()`` finds the tensors, arrays and lists. ``DATA_RUNS`` sets how much of each the fingerprint reads.
        inputs = tuple(
            Input(fingerprint=fingerprint_of(leaf, DATA_RUNS), is_computed=self._is_computed(leaf))
            for leaf in data_in(arguments)
        )
        call = Call(inputs=inputs, random=random)
        self._calls.append(call)
        return call

    def leave(self, call: Call | None, output: object) -> None:
        """Remember the outputs of a call of the model, so that they do not count as data in a later call.

        For a call with gradients, also watch for its backward pass, and note the random generators' states, to see
        whether code outside the model uses them next.
        """
        for tensor in leaves(output):
            memory = _memory_of(tensor)
            if memory is not None:
                self._output_storages[id(memory)] = memory
            if call and getattr(tensor, "grad_fn", None) is not None:
                tensor.register_hook(call.note_backward)
        if call:
            self._random = random_states()

    def deliver(self, epoch: Epoch, batch: object) -> None:
        """Note a batch of a loader."""
        self._deliveries[epoch.dataset_label] = epoch.deliver(batch, self._update_count)

    def take(self) -> Batch:
        """Return the data since the last update, and begin to collect for the next one.

        ``deliveries`` has each loader's last batch. ``drawn`` names the random generators that were used outside the
        model, and ``spent`` those used from the forward pass on.
        """
        # Keep the calls that had a backward pass: the others were evaluations. If no call had one, keep them all.
        training_calls = [call for call in self._calls if call.has_backward]
        calls = training_calls or list(self._calls)
        # A line search calls the model with the same batch any number of times. Count that batch once.
        distinct_inputs = dict.fromkeys(call.inputs for call in calls)

        self._random = random_states()
        if calls:
            before = calls[0].random  # the states of the global RNGs before the forward pass
            used_by_step = [name for name, state in self._random.items() if before.get(name) != state]
        else:  # the forward pass was not seen, so it may have used any global RNG
            before = self._random
            used_by_step = list(self._random)

        batch = Batch(
            inputs=tuple(tensor for inputs in distinct_inputs for tensor in inputs),
            deliveries=self._deliveries,
            random=before,
            drawn=tuple(sorted(self._drawn)),
            spent=tuple(used_by_step),
        )
        self._update_count += 1
        self._calls.clear()
        self._deliveries = {}
        self._drawn = set()
        return batch

    def _is_computed(self, leaf: Any) -> bool:
        if isinstance(leaf, torch.nn.Parameter) or getattr(leaf, "grad_fn", None) is not None:
            return True
        return id(_memory_of(leaf)) in self._output_storages


def _memory_of(leaf: Any) -> Any:
    is_plain = type(leaf) is torch.Tensor and leaf.layout == torch.strided
    return leaf.untyped_storage() if is_plain else None
