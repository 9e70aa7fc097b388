"""Finds objects on the heap. Nothing leads from an optimizer to its scheduler, or to an average of its weights."""

from __future__ import annotations

import gc
from collections.abc import Callable
from typing import Any


def instances(is_wanted: Callable[[type], bool]) -> list[Any]:
    """Return all objects of the wanted classes. It calls no code of any object, as ``isinstance()`` could."""
    everything = gc.get_objects()
    kinds = set(map(type, everything))
    wanted_kinds = set(filter(is_wanted, kinds))
    return [found for found in everything if type(found) in wanted_kinds]
