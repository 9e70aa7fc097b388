"""Keeps the layers trainable that a callback for fine-tuning has unfrozen. At each start, it freezes them again."""

from __future__ import annotations

import math
from typing import Any

import torch

_STATISTICS = "track_running_stats"
"""Such a callback turns this attribute of a batch normalization off and on."""


def read_trainable(trainer: Any) -> dict[str, bool] | None:
    """Return what is trained, by name; None without such a callback, because the script then decides at each start."""
    if not _list_finetuners(trainer):
        return None
    return {name: getattr(owner, attribute) for name, owner, attribute in _list_switches(trainer.lightning_module)}


def restore_trainable(trainer: Any, trainable: dict[str, bool] | None) -> None:
    """Restore what :func:`read_trainable` has returned."""
    finetuners = _list_finetuners(trainer)
    module = trainer.lightning_module
    if finetuners and trainable is not None:
        for name, owner, attribute in _list_switches(module):
            setattr(owner, attribute, trainable.get(name, getattr(owner, attribute)))
        return

    # The checkpoint was saved without our callback. BackboneFinetuning has a rate for the backbone once that trains.
    for finetuner in finetuners:
        if getattr(finetuner, "previous_backbone_lr", None) is not None:
            finetuner.make_trainable(module.backbone)


def will_backbones_diverge(trainer: Any) -> bool:
    """Whether ``BackboneFinetuning`` will give each rank a backbone of its own, of which a checkpoint has only one.

    DDP averages the gradients of only those parameters that were trainable at its start.
    """
    if trainer.world_size == 1 or not isinstance(trainer.model, torch.nn.parallel.DistributedDataParallel):
        return False

    # A subclass may wrap the model anew when it unfreezes.
    finetuners = [each for each in _list_finetuners(trainer) if type(each).__name__ == "BackboneFinetuning"]
    return any(finetuner.unfreeze_backbone_at_epoch < _count_epochs(trainer) for finetuner in finetuners)


def _count_epochs(trainer: Any) -> float:
    """Return how many epochs the training is known to begin, unless it stops early."""
    limit: float = math.inf if trainer.max_epochs == -1 else trainer.max_epochs
    if trainer.max_steps == -1:
        return limit
    if trainer.num_training_batches == math.inf:
        return 1

    steps_in_epoch = math.ceil(trainer.num_training_batches / trainer.accumulate_grad_batches)
    epochs_of_steps: int = math.ceil(trainer.max_steps / steps_in_epoch)
    return min(limit, epochs_of_steps)


def _list_finetuners(trainer: Any) -> list[Any]:
    return [callback for callback in trainer.callbacks if hasattr(callback, "finetune_function")]


def _list_switches(module: Any) -> list[tuple[str, Any, str]]:
    """Return the name, the object and the attribute of each thing that can be frozen."""
    switches = [(name, parameter, "requires_grad") for name, parameter in module.named_parameters()]
    layers = [(name, layer) for name, layer in module.named_modules() if hasattr(layer, _STATISTICS)]
    return switches + [(f"{name}.{_STATISTICS}", layer, _STATISTICS) for name, layer in layers]
