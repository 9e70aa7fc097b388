"""Hands the option ``warm_workers`` to the plugin that implements it."""

from __future__ import annotations

from contextlib import AbstractContextManager
from typing import Any

from rdzv_core.discovery.extras import Installation
from rdzv_core.options import OptionError
from rdzv_core.registry import rendezvous_handler_registry


def warm_workers(spec: Any) -> AbstractContextManager[object]:
    """Return the context in which the workers of torch's ``WorkerSpec`` start warm.

    Raises:
        OptionError: No plugin can do that.
    """
    hooks = rendezvous_handler_registry.hooks
    context: AbstractContextManager[object] | None = hooks.manager.hook.rdzv_warm_workers(spec=spec) if hooks else None
    if context is None:
        advice = Installation.read().hint("warm") or "Check that RDZV_HOOKS lists 'warm', or is not set."
        raise OptionError([f"Option 'warm_workers' needs a plugin, and none is loaded. {advice}"])
    return context
