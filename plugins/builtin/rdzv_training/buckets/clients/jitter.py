"""An outage must not change the script's random numbers, but the clients draw their delays from the global ones."""

from __future__ import annotations

import random
from contextlib import suppress
from importlib import import_module


def spare_global_generator(*modules: str) -> None:
    """Give these modules of a client a generator of their own."""
    for name in modules:
        with suppress(ImportError):  # some are private, and another release may lack them
            vars(import_module(name))["random"] = random.SystemRandom()
