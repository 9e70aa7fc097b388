"""Lets the program's hooks fail while a resumed trainer finishes a step that an earlier process has trained.

Many hooks average a list that the steps have filled. It is empty now, and would be at each later restart.
"""

from __future__ import annotations

import warnings
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from functools import partial
from itertools import product
from traceback import walk_tb
from typing import Any

from rdzv_launcher.worker.interception import replace_once, withdraw_all

_ERRORS = (ArithmeticError, AssertionError, AttributeError, LookupError, NameError, TypeError, ValueError)
"""What code raises for an empty list, or a value that no step has set."""

_LIBRARIES = ("lightning", "pytorch_lightning", "transformers", "rdzv_core", "rdzv_launcher")
"""Their own hooks write checkpoints, so their errors count."""


@contextmanager
def tolerate_missing_values(owners: Sequence[Any], *hooks: str) -> Iterator[None]:
    """Turn such an error in these methods of a module or a callback into a warning."""
    guarded = []
    for owner, hook in product(owners, hooks):
        with suppress(AttributeError):  # it lacks the hook, or is frozen
            if getattr(owner, hook).__module__.partition(".")[0] not in _LIBRARIES:
                _guard(owner, hook)
                guarded.append(owner)
    try:
        yield
    finally:
        for owner in guarded:
            withdraw_all(owner)


def _guard(owner: Any, hook: str) -> None:
    replace_once(owner, hook, partial(_call, owner, hook))


def _call(owner: Any, hook: str, /, *args: Any, **kwargs: Any) -> Any:
    try:
        return getattr(owner, hook)(*args, **kwargs)
    except Exception as error:
        if not _may_miss_value(error):
            raise
        warnings.warn(
            f"{hook}() has raised {error!r} after a resume, before the first new step. The training continues. "
            f"If that method of {type(owner).__name__} needs values from the steps, save them in the checkpoint.",
            stacklevel=1,
        )
        return None
    finally:
        _guard(owner, hook)  # each dataset of an evaluation has its own call


def _may_miss_value(error: Exception) -> bool:
    """A plain ``RuntimeError`` may come from ``torch.stack([])``. It does not if a save or a collective raised it."""
    if type(error) is not RuntimeError:
        return isinstance(error, _ERRORS)
    modules = (frame.f_globals.get("__name__", "") for frame, _ in walk_tb(error.__traceback__))
    return not any(module.startswith(("torch.serialization", "torch.distributed.")) for module in modules)
