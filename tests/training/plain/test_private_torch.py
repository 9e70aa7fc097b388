"""Each private name of torch that ``plain`` uses still means the same. A failure here names what has moved."""

from __future__ import annotations

import dataclasses
import re
from pathlib import Path
from unittest.mock import patch

import torch
import torch.distributed as dist
from torch.distributed.checkpoint.filesystem import _StorageInfo
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.tensor import DTensor, Shard
from torch.testing._internal.distributed import fake_pg  # noqa: F401 - registers the backend "fake"
from torch.utils.data import DataLoader, dataloader

from rdzv_training import plain
from rdzv_training.plain import passes
from rdzv_training.plain.state import State


def test_each_private_name_in_the_source_has_a_test_here():
    source = "".join(file.read_text() for file in Path(plain.__file__).parent.glob("*.py"))
    attributes = re.findall(r"(?<!\bself)\.(_[A-Za-z]\w*|__create\w+)", source)
    imports = re.findall(r"^from torch\S* import (_\w+)", source, re.MULTILINE)

    own_text = Path(__file__).read_text()
    assert [name for name in attributes + imports if not re.search(rf"\b{name}\b", own_text)] == []


def test_the_sequence_number_rises_only_with_a_recorded_operation():
    weight = torch.ones(1, requires_grad=True)
    first = torch.autograd._get_sequence_nr()

    with torch.no_grad():
        weight.mul(2)
    weight.detach().mul(2)
    assert torch.autograd._get_sequence_nr() == first

    weight.mul(2)
    assert torch.autograd._get_sequence_nr() > first


def test_both_iterators_of_a_loader_take_a_batch_through_their_base_and_count_it():
    for kind in (dataloader._SingleProcessDataLoaderIter, dataloader._MultiProcessingDataLoaderIter):
        assert kind.__next__ is dataloader._BaseDataLoaderIter.__next__

    batches = iter(DataLoader(range(3)))
    assert batches._num_yielded == 0
    next(batches)
    assert batches._num_yielded == 1


def test_a_loader_with_persistent_workers_keeps_its_iterator_until_that_is_cleared():
    loader = DataLoader(range(3), num_workers=1, persistent_workers=True)
    with patch.object(DataLoader, "_get_iterator", side_effect=lambda: iter([])):  # starts no process
        assert not passes.has_processes(loader)
        first = iter(loader)
        assert passes.has_processes(loader)

        loader._iterator = None
        assert iter(loader) is not first


def test_the_version_of_a_tensor_counts_its_changes():
    tensor = torch.zeros(1)
    first = tensor._version
    tensor.detach().zero_()
    assert tensor._version > first


def test_a_compiled_model_is_recognized_and_has_the_original():
    model = torch.nn.Linear(1, 1)
    compiled = torch._dynamo.OptimizedModule(model, lambda forward: forward)
    assert compiled._orig_mod is model
    assert State({"model": compiled}).parts == {"model": model}


def test_the_index_of_dcp_places_a_chunk_by_file_offset_and_length():
    required = [field.name for field in dataclasses.fields(_StorageInfo) if field.default is dataclasses.MISSING]
    assert required == ["relative_path", "offset", "length"]


def test_a_dtensor_lists_its_own_chunk():
    dist.init_process_group("fake", store=dist.HashStore(), rank=1, world_size=2)
    try:
        tensor = DTensor.from_local(torch.zeros(2, 3), init_device_mesh("cpu", (2,)), [Shard(0)])
        [own] = tensor.__create_chunk_list__()
    finally:
        dist.destroy_process_group()
    assert (own.offsets, own.sizes) == ((2, 0), (2, 3))
