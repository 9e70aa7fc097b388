"""Creates the handler for a ``torchrun.handlers`` entry point."""

from __future__ import annotations

import gc
from collections.abc import Iterator
from contextlib import contextmanager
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
    with _without_garbage_collection():
        from rdzv_launcher.building import build_handler

        return build_handler(params, name, backend or name)


def create_handler_with_override(params: Any, *, is_torchs: bool = True) -> Any:
    """Create the handler that ``RDZV_OVERRIDE`` puts in the place of torch's; None if the launcher keeps its own."""
    with _without_garbage_collection():
        from rdzv_launcher.building import build_replacement

        return build_replacement(params, is_torchs=is_torchs)


@contextmanager
def _without_garbage_collection() -> Iterator[None]:
    """Our imports and the backend's would start a full collection. With torch's objects, that takes 0.1 s."""
    was_enabled = gc.isenabled()
    gc.disable()
    try:
        from rdzv_launcher.private_torch.agent import under_the_launcher

        yield
        if under_the_launcher():  # the process is torchrun's, and not a user's program
            gc.freeze()
    finally:
        if was_enabled:
            gc.enable()
