"""Creates the handler for a ``torchrun.handlers`` entry point."""

from __future__ import annotations

import gc
from typing import Any

__all__ = ["create_handler_for_torchrun"]


def create_handler_for_torchrun(params: Any, name: str, *, backend: str | None = None) -> Any:
    """Create the handler for torchrun.

    Args:
        params: torch's ``RendezvousParameters``.
        name: The name given as ``--rdzv-backend``.
        backend: The name in our registry, if it is different.

    Raises:
        ValueError: The endpoint, an option or the run id is wrong.
        torch.distributed.elastic.rendezvous.RendezvousError: The backend could not be created.
    """
    # Our imports and the backend's would start a full garbage collection. With torch's objects, that takes 0.1 s.
    was_enabled = gc.isenabled()
    gc.disable()
    try:
        from rdzv_core.torchrun.agent import under_the_launcher
        from rdzv_core.torchrun.building import build_handler

        handler = build_handler(params, name, backend or name)
        if under_the_launcher():  # the process is torchrun's, and not a user's program
            gc.freeze()
        return handler
    finally:
        if was_enabled:
            gc.enable()
