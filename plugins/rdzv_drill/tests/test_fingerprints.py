"""Equal values have equal fingerprints, and the sample reaches the whole tensor."""

from __future__ import annotations

from collections import UserDict
from dataclasses import make_dataclass
from types import SimpleNamespace

import numpy
import pytest
import torch
from rdzv_drill.probe.batches import Batches
from rdzv_drill.probe.fingerprints import data_in, fingerprint_of
from rdzv_drill.probe.journal import Journal
from rdzv_drill.probe.schedules import describe_future
from rdzv_drill.probe.updates import Updates

FORMS = {
    "float32": torch.clone,
    "bfloat16": torch.Tensor.bfloat16,
    "bool": torch.Tensor.bool,
    "complex": torch.Tensor.cfloat,
    "sparse": torch.Tensor.to_sparse,
    "parameter": torch.nn.Parameter,
    "numpy": torch.Tensor.numpy,
}


@pytest.mark.parametrize("form", FORMS.values(), ids=FORMS)
@pytest.mark.parametrize("rows", [slice(0, 20), slice(240, 260), slice(480, 500)])
def test_a_change_in_any_region_shows(form, rows):
    old, new = torch.zeros(500, 300), torch.zeros(500, 300)
    new[rows] = 1
    assert fingerprint_of(form(old)) != fingerprint_of(form(new)) == fingerprint_of(form(new.clone()))


def test_the_layout_and_the_type_of_a_counter_do_not_matter():
    values = torch.arange(9000.0).view(90, 100)
    assert fingerprint_of(values) == fingerprint_of(values.t().contiguous().t())
    assert fingerprint_of(values[50:]) == fingerprint_of(values[50:].clone())
    assert len({fingerprint_of(one) for one in (3, 3.0, torch.tensor(3), torch.tensor([3.0]), numpy.int64(3))}) == 1


def test_freed_memory_is_not_read():
    tensor = torch.ones(10_000)
    tensor.untyped_storage().resize_(0)
    assert fingerprint_of(tensor) == fingerprint_of(torch.empty(0))


@pytest.mark.parametrize("kind", [dict, UserDict, SimpleNamespace, make_dataclass("Batch", ["a", "b", "step"])])
def test_the_data_is_found_in_any_container(kind):
    tensor = torch.ones(2)
    first, second = data_in([kind(step=7, b=["a text"], a=(tensor,))])
    assert first is tensor
    assert second == ["a text"]


@pytest.mark.filterwarnings("ignore:Detected call of")
@pytest.mark.parametrize(
    ("kind", "settings", "does_matter"),
    [
        ("StepLR", {"step_size": 20}, True),
        ("StepLR", {"step_size": 5}, False),
        ("MultiStepLR", {"milestones": [30]}, True),
        ("CosineAnnealingLR", {"T_max": 30}, True),
        ("LinearLR", {"total_iters": 30}, True),
        ("ExponentialLR", {"gamma": 0.9}, False),
        ("LambdaLR", {"lr_lambda": lambda step: [1, 0.5][step // 105]}, True),
        ("LambdaLR", {"lr_lambda": lambda step: 1}, False),
    ],
)
def test_the_future_differs_if_the_place_in_the_schedule_matters(kind, settings, does_matter):
    optimizer = torch.optim.SGD([torch.zeros(1)])
    scheduler = getattr(torch.optim.lr_scheduler, kind)(optimizer, **settings)
    fresh = describe_future(scheduler)
    for _ in range(10):
        scheduler.step()
    assert (describe_future(scheduler) != fresh) == does_matter


def test_nothing_is_read_while_a_cuda_graph_is_captured(monkeypatch, tmp_path):
    optimizer = SimpleNamespace(param_groups="reading this is an error, which the journal would show")
    (journal := tmp_path / "journal").touch()
    monkeypatch.setattr(torch.cuda, "is_initialized", lambda: True)
    monkeypatch.setattr(torch.cuda, "is_current_stream_capturing", lambda: True)
    updates = Updates(Journal(str(journal)), Batches())
    updates.begin(optimizer, (), {})
    updates.end(optimizer)
    assert not journal.read_text()
