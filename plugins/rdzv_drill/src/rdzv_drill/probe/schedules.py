"""Says what a scheduler will do. The rate of the repeated steps alone does not show a schedule that begins anew."""

from __future__ import annotations

from typing import Any

import torch

_AHEAD = (1, 10, 100, 1_000, 10_000, 100_000)


def outlook(scheduler: Any) -> str:
    """Return a text that is equal for two schedulers with the same future; empty if it is over or not known."""
    known, kind, now = torch.optim.lr_scheduler, type(scheduler), getattr(scheduler, "last_epoch", 0)
    if kind is known.StepLR and scheduler.gamma != 1:
        return str(now % scheduler.step_size)
    if kind is known.MultiStepLR:
        return " ".join(str(milestone - now) for milestone in sorted(scheduler.milestones) if milestone > now)
    if kind in (known.ConstantLR, known.LinearLR, known.PolynomialLR) and now < scheduler.total_iters:
        return str(scheduler.total_iters - now)
    if kind is known.CosineAnnealingLR:
        return str(scheduler.T_max - now)
    if kind is known.LambdaLR:
        factors = [_factor(scheduler.lr_lambdas[0], now + ahead) for ahead in _AHEAD]
        return " ".join(factors) if len(set(factors)) > 1 else ""
    return ""


def _factor(function: Any, step: int) -> str:
    try:
        return f"{float(function(step)):.6g}"
    except Exception:  # the script's function need not know steps after its last one
        return "?"
