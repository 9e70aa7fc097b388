"""The entry point through which ``RDZV_OVERRIDE`` reaches torch's launchers.

torch loads it in every launcher, during its own import. So it stands outside the package, and imports nothing.
"""

import os
import sys
from functools import partial
from typing import Any, NoReturn


def get_handler() -> Any:
    """Put rdzv-core in front of torch's registry if it may have work. torch also expects a creator of handlers."""
    api = sys.modules.get("torch.distributed.elastic.rendezvous.api")
    if api and any(name.startswith("RDZV_") for name in os.environ):  # without the variable, others may need a warning
        registry = api.rendezvous_handler_registry
        registry.create_handler = partial(_create_handler, registry, registry.create_handler)
    return _refuse


def _create_handler(registry: Any, create_theirs: Any, params: Any) -> Any:
    if params.backend not in ("c10d", "static") and not os.environ.get("RDZV_OVERRIDE"):
        return create_theirs(params)
    import rdzv_core  # noqa: F401 - in an older editable install, it finds the launcher
    from rdzv_launcher.entry import create_handler_with_override

    creator = getattr(registry, "_registry", {}).get(params.backend)
    module = getattr(getattr(creator, "func", creator), "__module__", None) or "torch."
    is_torchs = module.startswith("torch.") or params.backend not in ("c10d", "static")
    return create_handler_with_override(params, is_torchs=is_torchs) or create_theirs(params)


def _refuse(params: Any) -> NoReturn:
    raise ValueError(f"'{params.backend}' is no backend. Set the variable RDZV_OVERRIDE, or name a backend.")
