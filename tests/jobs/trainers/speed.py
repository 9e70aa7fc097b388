"""Lets one process run thousands of tiny trainings. Call both functions after the import of the trainer."""

from __future__ import annotations

import functools
import gc
import logging
import sys

SEARCHES = [
    ("lightning.fabric.utilities.registry", "entry_points"),
    ("importlib.util", "find_spec"),
    ("importlib.metadata", "metadata"),
    ("importlib.metadata", "version"),
]


def silence_trainers() -> None:
    for name in ("lightning.pytorch", "lightning.fabric", "transformers", "accelerate"):
        logging.getLogger(name).setLevel(logging.ERROR)


def speed_up() -> None:
    """Each new trainer would search all installed packages again, and collect all garbage."""
    for module, name in SEARCHES:
        if hasattr(sys.modules.get(module), name):
            setattr(sys.modules[module], name, functools.cache(getattr(sys.modules[module], name)))
    gc.freeze()
