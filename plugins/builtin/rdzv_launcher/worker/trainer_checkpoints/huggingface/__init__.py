"""Lets the ``Trainer`` of Transformers resume only from complete checkpoints.

Begin with ``callback``, which has ``AtomicCheckpoints``, and ``latest``, which has ``latest_checkpoint()``.
``marks`` marks and deletes the folders, and ``flaws`` decides which of them to resume from.
``saves`` holds back the trainer's own deletions until the mark.
"""

from __future__ import annotations

from importlib import import_module


def __getattr__(name: str) -> object:
    """Pickles of 0.1.23 and 0.1.24 look for the class of ``callback`` here. Import the trainer only for them."""
    if name == "AtomicCheckpoints":
        return getattr(import_module(f"{__name__}.callback"), name)
    raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
