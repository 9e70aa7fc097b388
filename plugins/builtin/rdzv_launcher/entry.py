"""What the entry points in ``torchrun.handlers`` call. Each function imports only what it needs."""

from __future__ import annotations

import gc
import os
from collections.abc import Collection, Iterator, Mapping
from contextlib import contextmanager
from typing import Any

from rdzv_core.errors import refuse_windows

__all__ = ["create_handler_for_torchrun"]


def create_handler_for_torchrun(params: Any, name: str, *, backend: str | None = None) -> Any:
    """Create the handler for an entry point in ``torchrun.handlers``. A backend needs one only for a second name.

    Args:
        params: torch's ``RendezvousParameters``.
        name: The name given as ``--rdzv-backend``.
        backend: The name in our registry, if it is different.

    Raises:
        ValueError: The endpoint, an option or the run id is wrong.
        torch.distributed.elastic.rendezvous.RendezvousError: The backend could not be created.
    """
    refuse_windows()
    with _without_garbage_collection():
        from rdzv_launcher.building import build_handler

        return build_handler(params, name, backend or name)


def create_handler_with_override(params: Any, *, is_tools_own: bool = False) -> Any:
    """Create the handler that ``RDZV_OVERRIDE`` puts in the place of torch's; None if the launcher keeps its own."""
    refuse_windows()
    with _without_garbage_collection():
        from rdzv_launcher.building import build_replacement

        return build_replacement(params, is_tools_own=is_tools_own)


def create_handler_by_name(params: Any, known: Collection[str]) -> Any:
    """Create the handler for a name that is not among those ``known`` to torch's registry."""
    refuse_windows()
    with _without_garbage_collection():
        from rdzv_launcher.building import build_by_name

        return build_by_name(params, known)


def warn_of_ignored(backend: str, keys: Collection[str]) -> None:
    """Warn if torch's ``backend`` gets options or variables that are meant for rdzv-core."""
    from rdzv_launcher.launch.ignored import describe_ignored

    for warning in describe_ignored(backend, keys, os.environ):
        from rdzv_launcher.building import warn  # a job without a warning does not pay for this import

        warn(warning)


def warn_of_lost_override() -> None:
    """If ``RDZV_OVERRIDE`` is on, warn that it may have no effect, because we cannot intercept torch's registry."""
    from rdzv_launcher.launch.variables import is_override_on

    if is_override_on(os.environ):
        from rdzv_launcher.building import warn
        from rdzv_launcher.private_torch.assumptions import ADVICE, REGISTRY

        warn(f"{REGISTRY.complaint} {ADVICE}")


def advise_on_failure(error: Exception, backend: str) -> None:
    """Add our remedy, if there is one, to an error of torch's ``backend``."""
    from rdzv_launcher.launch import advice

    advice.on_failure(error, backend)


def advise_on_endpoint(error: ValueError, endpoint: str) -> None:
    """Add the name of the endpoint's backend, if it has one, to an error of torch's parser."""
    from rdzv_launcher.launch import advice

    advice.on_endpoint(error, endpoint)


def mask_error_of_options(error: ValueError, text: str) -> None:
    """Remove what may be part of a secret from an error of torch's parser of ``--rdzv-conf``."""
    from rdzv_launcher.launch import torch_secrets

    torch_secrets.mask_missing_value(error, text)


def mask_summary(values: Mapping[str, Any]) -> dict[str, Any]:
    """Return the endpoint and the options of torch's summary of a launch, without their secrets."""
    from rdzv_launcher.launch import torch_secrets

    return torch_secrets.mask_summary(values)


@contextmanager
def _without_garbage_collection() -> Iterator[None]:
    """Pause the garbage collector. Under torchrun, also keep later collections from scanning what exists by then.

    Our imports and the backend's would start a full collection. With torch's objects, that takes 0.1 s.
    """
    was_enabled = gc.isenabled()
    gc.disable()
    try:
        # This import is inside the pause too.
        from rdzv_launcher.private_torch.agent import is_under_torchrun

        yield
        # Frozen objects in a cycle are never freed. That is harmless in torchrun, but not in a user's own program.
        if is_under_torchrun():
            gc.freeze()
    finally:
        if was_enabled:
            gc.enable()
