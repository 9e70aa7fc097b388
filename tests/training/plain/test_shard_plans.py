"""Who writes a DTensor whose path several meshes have. ``test_ranks.py`` has the real shards."""

from __future__ import annotations

import pytest
import torch

from rdzv_training.plain.shards import Chunk, Plan, make_plan

A, B = ("model", "a"), ("model", "b")


def chunk(path, first_rank, checksum, *, offset=0, dtype=torch.float32):
    return Chunk((path, first_rank), (4,), dtype, (offset,), (2,), checksum)


def halves(path, first_rank, first_sum, second_sum):
    """Return the chunks of the two ranks of a mesh."""
    return [[chunk(path, first_rank, first_sum)], [chunk(path, first_rank, second_sum, offset=2)]]


# The chunks of each rank, the omitted tensors, the renamed ones, and whether only this world size can resume.
PLANS = {
    "no chunks": ([[], []], [], [], False),
    "one mesh": (halves(A, 0, None, None), [], [], False),
    "equal meshes": (halves(A, 0, 1, 2) + halves(A, 2, 1, 2), [(A, 2)], [], False),
    "one chunk differs": (halves(A, 0, 1, 2) + halves(A, 2, 1, 3), [], [(A, 2)], True),
    "the chunks are swapped": (halves(A, 0, 1, 2) + halves(A, 2, 2, 1), [], [(A, 2)], True),
    "the types differ": ([[chunk(A, 0, 1)], [chunk(A, 1, 1, dtype=torch.int32)]], [], [(A, 1)], True),
    "stages with their own paths": ([[chunk(A, 0, 1)], [chunk(B, 1, 1)]], [], [], True),
    "one of three differs": ([[chunk(A, 0, 1)], [chunk(A, 1, 2)], [chunk(A, 2, 1)]], [(A, 2)], [(A, 1)], True),
    "a copy of a later stage": ([[], [chunk(B, 1, 1)], [chunk(B, 2, 1)]], [(B, 2)], [], True),
}


@pytest.mark.parametrize("name", PLANS)
def test_the_plan_of_a_save(name):
    chunks_by_rank, omitted, renamed, is_tied_to_world = PLANS[name]
    assert make_plan(chunks_by_rank) == Plan(set(omitted), set(renamed), is_tied_to_world)
