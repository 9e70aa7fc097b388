"""The hook. Every launcher imports this module, so it imports little."""

from __future__ import annotations

from contextlib import AbstractContextManager
from typing import Any

from rdzv_core.hooks import hookimpl


@hookimpl
def rdzv_warm_workers(spec: Any) -> AbstractContextManager[object]:
    """Keep a standby for each worker of this launcher."""
    from rdzv_warm.agent import warm_workers

    return warm_workers(spec)
