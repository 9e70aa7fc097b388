"""Tells whether a program has its own ``sys.excepthook``. Such a hook may be there to keep messages out of the log."""

from __future__ import annotations

import sys
from collections.abc import Iterator
from contextlib import suppress
from typing import Any

_USUAL_PACKAGES = frozenset(
    {"sys", "rdzv_launcher", "torch", "apport_python_hook", "exceptiongroup", "rich", "sentry_sdk", "typer", "wandb"}
)
"""The hooks of these print the message, or call the hook before them. ``init_process_group()`` sets one."""


def has_own_excepthook() -> bool:
    """Whether the present hook, or one that it wraps, comes from the program or from an unknown package."""
    pending: list[Any] = [sys.excepthook]
    seen = set()
    while pending:
        hook = pending.pop()
        if id(hook) in seen:
            continue
        seen.add(id(hook))

        package = (getattr(hook, "__module__", None) or "").partition(".")[0]
        if package not in _USUAL_PACKAGES:
            return True
        pending += [value for name, value in _list_remembered(hook) if name.endswith("hook") and callable(value)]
    return False


def _list_remembered(hook: Any) -> Iterator[tuple[str, object]]:
    """Yield the variables of a closure, or the attributes of a method's object, each with its name."""
    if hasattr(hook, "__func__"):
        yield from getattr(hook.__self__, "__dict__", {}).items()
    elif getattr(hook, "__closure__", None):
        for name, cell in zip(hook.__code__.co_freevars, hook.__closure__, strict=True):
            with suppress(ValueError):  # an empty cell
                yield name, cell.cell_contents
