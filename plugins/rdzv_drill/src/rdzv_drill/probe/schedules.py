"""Says what a scheduler will do. The rate of the repeated steps alone does not show a schedule that begins anew."""

from __future__ import annotations

import re
from typing import Any

import torch

from . import guesses

_AHEAD = (1, 10, 100, 1_000, 10_000, 100_000)
"""The function of a ``LambdaLR`` is asked for its factor so many steps ahead."""


def is_scheduler(kind: type) -> bool:
    """Whether a class may be a scheduler."""
    return any(re.search(guesses.SCHEDULER_CLASS, base.__name__) for base in kind.__mro__)


def drives(scheduler: Any, optimizer: Any) -> bool:
    """Whether a scheduler holds this optimizer, or a wrapper of it."""
    members = getattr(scheduler, "__dict__", {}).values()
    optimizers = (member for member in members if torch.optim.Optimizer in type(member).__mro__)
    return any(getattr(other, "param_groups", None) is optimizer.param_groups for other in optimizers)


def counters(scheduler: Any) -> dict[str, str]:
    """Return a scheduler's numeric attributes, by which the drill compares it before and after a restart.

    There are none if :func:`describe_future` knows the class. Attributes without effect on later rates are left out.
    """
    if describe_future(scheduler) is not None:
        return {}
    without_effect = set(guesses.IDLE_SCHEDULER_ATTRIBUTES)
    if isinstance(scheduler, torch.optim.lr_scheduler.ReduceLROnPlateau):
        without_effect.add("last_epoch")  # its rate follows the loss, and not the step
    return {
        f"{type(scheduler).__name__}.{name}": f"{value:.7g}"
        for name, value in vars(scheduler).items()
        if isinstance(value, (int, float)) and name not in without_effect
    }


def describe_future(scheduler: Any) -> str | None:
    """Return a text that is equal for two schedulers that will change the rate in the same way.

    It is empty if the scheduler's position has no effect any more, and None for a class that is not known here.
    """
    known = torch.optim.lr_scheduler
    kind = type(scheduler)  # a subclass may compute its rates in another way
    position = getattr(scheduler, "last_epoch", 0)  # torch's name for the number of the scheduler's steps

    if kind is known.StepLR:  # only the place within a period matters
        is_constant = scheduler.gamma == 1
        return "" if is_constant else str(position % scheduler.step_size)
    if kind is known.MultiStepLR:
        coming = [milestone for milestone in sorted(scheduler.milestones) if milestone > position]
        return " ".join(str(milestone - position) for milestone in coming)
    if kind in (known.ConstantLR, known.LinearLR, known.PolynomialLR):
        return str(scheduler.total_iters - position) if position < scheduler.total_iters else ""
    if kind is known.CosineAnnealingLR:
        return str(scheduler.T_max - position)
    if kind is known.LambdaLR:
        factors = [_factor(scheduler.lr_lambdas[0], position + ahead) for ahead in _AHEAD]
        is_constant = len(set(factors)) == 1
        return "" if is_constant else " ".join(factors)
    if kind is known.ExponentialLR:  # each step multiplies the rate by the same factor, at any position
        return ""
    return None


def _factor(function: Any, step: int) -> str:
    try:
        return f"{float(function(step)):.6g}"
    except Exception:  # the script's function need not know steps after its last one
        return "?"
