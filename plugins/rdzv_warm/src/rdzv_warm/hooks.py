"""The hooks. Every launcher imports this module, so it imports little."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import AbstractContextManager
from typing import Any

from rdzv_core.hooks import hookimpl
from rdzv_core.options import Option, OptionValues
from rdzv_warm.options import OPTIONS


@hookimpl
def rdzv_options() -> Sequence[Option]:
    """Declare ``warm_workers``."""
    return OPTIONS


@hookimpl
def rdzv_launcher(spec: Any, options: OptionValues) -> AbstractContextManager[object] | None:
    """Keep a standby for each worker of this launcher."""
    if not options.get("warm_workers"):
        return None
    from rdzv_warm.agent import warm_workers

    return warm_workers(spec)
