"""Checksums tell tensors apart, because one that equals rank 0's is not saved. ``weigh_words`` is the GPU's path."""

from __future__ import annotations

import pytest
import torch

from rdzv_training.plain import checksums

NUMBERS = torch.arange(12.0).reshape(3, 4)
BYTES = torch.arange(9, dtype=torch.uint8)
COMPLEX = torch.tensor([1 + 2j, 3 - 4j])


@pytest.fixture(autouse=True)
def _small_chunks(monkeypatch):
    """A tensor of a few words then has several chunks."""
    monkeypatch.setattr(checksums, "_CHUNK_WORDS", 4)
    checksums._draw_weights.cache_clear()
    yield
    checksums._draw_weights.cache_clear()


def sum_on_cpu(tensor, path=("part",)):
    return checksums.sum_tensors({path: tensor})[path]


def sum_as_on_gpu(tensor):
    return int(checksums.weigh_words(tensor))


BOTH_PATHS = pytest.mark.parametrize("checksum", [sum_on_cpu, sum_as_on_gpu])


@BOTH_PATHS
@pytest.mark.parametrize(
    "tensor",
    [
        pytest.param(NUMBERS.T, id="transposed"),
        pytest.param(NUMBERS[1:, 1], id="column"),
        pytest.param(NUMBERS[1:2, 1], id="one element with a stride"),
        pytest.param(NUMBERS[0].expand(2, 4), id="expanded"),
        pytest.param(NUMBERS[1, 1], id="scalar"),
        pytest.param(NUMBERS[:0], id="empty"),
        pytest.param(NUMBERS.bfloat16()[0, :3], id="six bytes"),
        pytest.param(BYTES[1:], id="unaligned"),
        pytest.param(NUMBERS > 5, id="bool"),
        pytest.param(COMPLEX, id="complex"),
        pytest.param(torch.tensor([torch.nan]), id="NaN"),
        pytest.param(torch.nn.Parameter(NUMBERS), id="parameter"),
    ],
)
def test_a_compact_copy_has_the_same_checksum(checksum, tensor):
    assert checksum(tensor) == checksum(tensor.detach().clone(memory_format=torch.contiguous_format))


@BOTH_PATHS
@pytest.mark.parametrize(
    ("one", "other"),
    [
        pytest.param(NUMBERS, NUMBERS[:, [1, 0, 2, 3]], id="two elements swapped"),
        pytest.param(NUMBERS, NUMBERS[[1, 0, 2]], id="two chunks swapped"),
        pytest.param(NUMBERS, NUMBERS.nextafter(NUMBERS + (NUMBERS == 11)), id="last bit"),
        pytest.param(NUMBERS, -NUMBERS, id="signs"),
        pytest.param(torch.zeros(2), -torch.zeros(2), id="signs of zeros"),
        pytest.param(BYTES, BYTES.flip(0), id="bytes reversed"),
    ],
)
def test_other_bytes_have_another_checksum(checksum, one, other):
    assert checksum(one) != checksum(other)


def test_the_same_bytes_with_another_path_shape_or_type_have_another_checksum():
    zeros = torch.zeros(4)
    sums = [sum_on_cpu(zeros), sum_on_cpu(zeros, ("other",)), sum_on_cpu(zeros.view(2, 2)), sum_on_cpu(zeros.int())]
    assert len(set(sums)) == 4
    assert all(0 <= each < 2**63 for each in sums), "an all-reduce carries them"


def test_the_checksum_of_a_gpu_draws_no_global_random_number():
    state = torch.get_rng_state()
    sum_as_on_gpu(NUMBERS)
    assert torch.get_rng_state().equal(state)


@pytest.mark.parametrize("size", [4, 10_000])
@pytest.mark.parametrize(
    ("change", "is_seen"),
    [
        pytest.param(lambda leaves: leaves[0].sum(), False, id="a read"),
        pytest.param(lambda leaves: leaves[0].copy_(leaves[0].flip(0)), True, id="a permutation"),
        pytest.param(lambda leaves: leaves[0].data.add_(1), True, id="through data"),
        pytest.param(lambda leaves: leaves.__setitem__(0, leaves[0].flip(0)), True, id="a new tensor"),
        pytest.param(lambda leaves: leaves.__setitem__(1, 0.2), True, id="a plain value"),
    ],
)
def test_a_sketch_shows_each_change(size, change, is_seen):
    leaves = [torch.arange(float(size)), 0.1]
    before = checksums.sketch(leaves)
    change(leaves)
    assert (checksums.sketch(leaves) != before) == is_seen
