"""Masks the secrets in torch's own texts about ``--rdzv-conf``: in its summary of a launch, and in an error.

torch splits that flag at each comma. So what follows a secret may be the rest of it, and looks like an option's name.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from rdzv_core.endpoint import mask_endpoint
from rdzv_core.masking import MASK, may_be_secret_option
from rdzv_core.options import HANDLER_OPTIONS
from rdzv_core.options.reading import OF_TORCHS_BACKENDS

_NAMES = frozenset(name for option in HANDLER_OPTIONS for name in (option.name, *option.aliases)) | OF_TORCHS_BACKENDS
_SHOWN = _NAMES - {option.name for option in HANDLER_OPTIONS if option.kind == "text"}
"""The options whose values hold no secret. No plugin is loaded yet to say which of its options are secret."""


def mask_summary(values: Mapping[str, Any]) -> dict[str, Any]:
    """Return the endpoint and the options among the ``values`` of torch's summary, without their secrets."""
    return {
        "rdzv_endpoint": mask_endpoint(str(values["rdzv_endpoint"]).strip()),
        "rdzv_configs": _mask_options(values["rdzv_configs"]),
    }


def _mask_options(config: Mapping[str, Any]) -> dict[str, Any]:
    masked = {}
    follows_secret = False
    for name, value in config.items():
        if follows_secret and name not in _NAMES:
            masked[MASK] = MASK
        else:
            masked[name] = value if name in _SHOWN else MASK
            follows_secret = may_be_secret_option(name)
    return masked


def mask_missing_value(error: ValueError, text: str) -> None:
    """Remove the name from torch's error about an option without a value, if a secret comes before it in ``text``."""
    follows_secret = False
    for pair in text.split(","):
        name, _, value = (part.strip() for part in pair.partition("="))
        if value:
            follows_secret = may_be_secret_option(name) or (follows_secret and name not in _NAMES)
            continue

        # torch has stopped at this pair.
        if follows_secret and name not in _NAMES:
            error.args = ("An option after a secret in --rdzv-conf has no value. In a secret, write a comma as %2C.",)
        return
