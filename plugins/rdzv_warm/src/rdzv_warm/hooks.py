"""The hooks. Every launcher imports this module, so it imports little."""

from __future__ import annotations

import sys
from collections.abc import Sequence
from contextlib import AbstractContextManager
from typing import Any

from rdzv_core.hooks import hookimpl
from rdzv_core.options import Option, OptionValues
from rdzv_warm import hint
from rdzv_warm.options import OPTIONS


@hookimpl
def rdzv_options() -> Sequence[Option]:
    """Declare ``warm_workers``."""
    return OPTIONS


@hookimpl
def rdzv_launcher(spec: Any, options: OptionValues) -> AbstractContextManager[object] | None:
    """Keep a standby for each worker of this launcher. If the user has not chosen, be ready to suggest that."""
    if options.get("warm_workers"):
        from rdzv_warm.agent import warm_workers

        return warm_workers(spec, options)

    has_user_chosen = options.sources.get("warm_workers") != "default"
    if has_user_chosen or spec.entrypoint != sys.executable:  # only a Python program can have a standby
        return None
    return hint.suggest_warm_workers()


@hookimpl(trylast=True)
def rdzv_after_join() -> None:
    """Measure how long the workers of this round need to start."""
    hint.note_round()
