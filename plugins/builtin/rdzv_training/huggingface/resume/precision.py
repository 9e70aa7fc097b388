"""Lets the trainer load its optimizer's state in the types that were saved."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any

from rdzv_training.huggingface.resume import entry, internals
from rdzv_training.state.optimizers import count_weight_types, keep_state_types


def keep_at_resume(trainer: Any) -> None:
    """Repair the load of the optimizer until the training ends. Only the first of several calls counts.

    After ``add_callback()``, and in a second training, that call follows the resume. Then load again, if need be.
    """
    if trainer.is_deepspeed_enabled or internals.is_wrapped(trainer, internals.LOAD_OPTIMIZER):
        return
    internals.wrap(trainer, internals.LOAD_OPTIMIZER, partial(_load_optimizer, trainer))

    checkpoint = internals.resumed_checkpoint()
    if checkpoint is None or trainer.optimizer is None:
        return
    if internals.has_other_loader_of_weights(trainer):  # their loads are collectives
        return

    may_have_lost_precision = describe(trainer).keys() - {"torch.float32"}
    if may_have_lost_precision:
        getattr(trainer, internals.LOAD_OPTIMIZER)(checkpoint)


def undo(trainer: Any) -> None:
    """Undo :func:`keep_at_resume`, if it was called."""
    internals.unwrap(trainer, internals.LOAD_OPTIMIZER)


def describe(trainer: Any) -> dict[str, int]:
    """Return the types of the trained weights, for our entry. DeepSpeed loads its optimizer by itself."""
    return {} if trainer.is_deepspeed_enabled else count_weight_types([trainer.optimizer])


def _load_optimizer(trainer: Any, method: Callable[..., Any], checkpoint: str | None, *args: Any, **kwargs: Any) -> Any:
    if checkpoint is None:
        return method(checkpoint, *args, **kwargs)
    with keep_state_types([trainer.optimizer], entry.read(checkpoint).get(entry.WEIGHT_TYPES)):
        return method(checkpoint, *args, **kwargs)
