"""Lets Lightning resume only from complete checkpoints.

Begin with ``callback``, which has ``AtomicCheckpoints``, and ``latest``, which has ``latest_checkpoint()``.
``drafts`` writes the files. ``arranging`` puts Lightning's savers in order, and ``savers`` says where they will write.
"""

from __future__ import annotations

from importlib import import_module


def __getattr__(name: str) -> object:
    """Pickles of 0.1.23 and 0.1.24 look for the classes of ``callback`` here. Import the trainer only for them."""
    if name in ("AtomicCheckpoints", "_AtomicIO"):
        return getattr(import_module(f"{__name__}.callback"), name)
    raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
