"""Finds the store that the ranks of torch's default process group share. It does not import torch."""

from __future__ import annotations

import sys
from typing import Any


def find_store() -> Any:
    """Return that store; None without a process group. torch has no public way to it."""
    dist = sys.modules.get("torch.distributed")
    if dist is None or not dist.is_available() or not dist.is_initialized():
        return None
    get_store = getattr(dist.distributed_c10d, "_get_default_store", None)
    return None if get_store is None else get_store()


def count_rank(store: Any, key: str, rank: int) -> None:
    """Add this rank to the count under ``key``, but only once: torch's own backends keep the store across restarts."""
    if store.add(f"{key}/{rank}", 1) == 1:
        store.add(key, 1)
