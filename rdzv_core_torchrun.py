"""The entry point through which ``RDZV_OVERRIDE`` reaches torch's launchers.

torch loads it in every launcher, during its own import. So it stands outside the package, and imports nothing.
"""

import os
import sys
from functools import partial
from typing import Any, NoReturn


def get_handler() -> Any:
    """Put rdzv-core in front of torch's registry if the variable is set. torch also expects a creator of handlers."""
    if os.environ.get("RDZV_OVERRIDE"):
        registry = sys.modules["torch.distributed.elastic.rendezvous.api"].rendezvous_handler_registry
        registry.create_handler = partial(_create_handler, registry.create_handler)
    return _refuse


def _create_handler(create_theirs: Any, params: Any) -> Any:
    from rdzv_core.torchrun.entry import create_handler_with_override

    return create_handler_with_override(params) or create_theirs(params)


def _refuse(params: Any) -> NoReturn:
    raise ValueError(f"'{params.backend}' is no backend. Set the variable RDZV_OVERRIDE, or name a backend.")
