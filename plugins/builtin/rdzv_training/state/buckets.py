"""Makes DDP add up the gradients of a resumed step in the same order as it would have without the restart.

After its first step, DDP sorts the gradients into new buckets, in the order in which they have become ready. A
gradient's place in its bucket decides in which order the ranks' values are added, and so how the sum is rounded.
"""

from __future__ import annotations

from functools import partial
from typing import Any

import torch
from torch.nn.parallel import DistributedDataParallel


class BucketOrder:
    """Learns that order in a training's first step, or takes it from a checkpoint."""

    def __init__(self) -> None:
        self.names: list[str] = []
        """The parameters, in the order of their gradients. Empty before the first step, or if no sum depends on it."""
        self._ready: dict[str, None] = {}
        self._hooks: list[Any] = []

    def begin(self, model: Any, stored_names: list[str]) -> None:
        """Call it on all ranks before the first step. If ``stored_names`` fit the model, it makes collectives."""
        model = getattr(model, "_orig_mod", model)  # torch.compile() may have wrapped DDP
        if not _depends_on_buckets(model):
            return

        parameters = {name: each for name, each in model.module.named_parameters() if each.requires_grad}
        if set(stored_names) == set(parameters) and _is_empty_step_harmless(model):
            _run_empty_step(model, [parameters[name] for name in stored_names])
            self.names = stored_names
            return

        for name, parameter in parameters.items():
            self._hooks.append(parameter.register_post_accumulate_grad_hook(partial(self._note_gradient, name)))

    def end_step(self) -> None:
        """Call it after each step, and when the training ends."""
        if self._hooks:
            self.names = list(self._ready)
        while self._hooks:
            self._hooks.pop().remove()

    def _note_gradient(self, name: str, _parameter: torch.Tensor) -> None:
        # With accumulation, DDP takes the order of the step's last batch.
        self._ready.pop(name, None)
        self._ready[name] = None


def _depends_on_buckets(model: Any) -> bool:
    """The sum of two values has only one order. And DDP keeps its first buckets if it looks for unused parameters."""
    if not isinstance(model, DistributedDataParallel):
        return False
    return model.process_group.size() > 2 and not model.find_unused_parameters and not model.static_graph


def _is_empty_step_harmless(model: Any) -> bool:
    """A hook of the script could take the zeros for a real step, and a sparse layer takes no dense gradient."""
    has_reducer = all(hasattr(model.reducer, name) for name in ("prepare_for_forward", "prepare_for_backward"))
    hook_names = ("_backward_hooks", "_post_accumulate_grad_hooks")
    has_gradient_hooks = any(getattr(each, name, True) for each in model.parameters() for name in hook_names)
    has_bucket_hooks = bool(getattr(model, "_comm_hooks", True))
    has_sparse_layer = any(getattr(layer, "sparse", False) is True for layer in model.modules())
    return has_reducer and not (has_gradient_hooks or has_bucket_hooks or has_sparse_layer)


def _run_empty_step(model: Any, parameters: list[torch.Tensor]) -> None:
    """Let DDP reduce zeros that become ready in this order. It runs no code of the model."""
    model.reducer.prepare_for_forward()
    model.reducer.prepare_for_backward([])
    with torch.enable_grad():
        # Autograd begins with what was computed last. It also needs real numbers.
        zeros = [parameter.sum().real * 0 for parameter in reversed(parameters)]
        torch.autograd.backward(zeros)
    model.zero_grad(set_to_none=True)
