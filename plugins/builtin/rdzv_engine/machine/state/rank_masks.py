"""How a set of ranks is stored: as a hexadecimal number in which bit N stands for rank N."""

from __future__ import annotations

from collections.abc import Set
from functools import lru_cache


def encode_ranks(ranks: Set[int]) -> str:
    """Return the stored form of the ranks."""
    mask = sum(1 << rank for rank in ranks)
    return f"{mask:x}"


@lru_cache(maxsize=8)  # each decision asks several times, and the mask seldom changes
def decode_ranks(stored: str) -> frozenset[int]:
    """Return the ranks in a stored mask. An empty text has none."""
    mask = int(stored or "0", 16)
    lowest_bit_first = reversed(f"{mask:b}")
    return frozenset(rank for rank, bit in enumerate(lowest_bit_first) if bit == "1")
