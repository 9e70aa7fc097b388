"""The drill finds the two faults that a dict of ``Checkpoints`` cannot see, and passes a script without them."""

from __future__ import annotations

import sys
from pathlib import Path

import pytest
from rdzv_drill.drill import drill_in
from rdzv_drill.judging.findings import Outcome, Result
from rdzv_drill.judging.trials import Options

pytestmark = [pytest.mark.slow, pytest.mark.needs_torch, pytest.mark.timeout(600)]

SCRIPT = """
import copy
from itertools import pairwise

import torch

from rdzv_core.worker.checkpoints import Checkpoints

torch.manual_seed(0)
loader = torch.utils.data.DataLoader(torch.randn(400, 8), 16, shuffle=True)
model = torch.nn.Linear(8, 8)
optimizer = torch.optim.AdamW(model.parameters(), lr=0.01)

checkpoints = Checkpoints("checkpoints", {"model": model, "optimizer": optimizer}, every=10)
for epoch in checkpoints.epochs(8):
    teacher = torch.sin
    for _, batch in checkpoints.enumerate(loader):
        optimizer.zero_grad()
        (model(batch) - teacher(batch) - batch).square().mean().backward()
        optimizer.step()
"""
FAULTS = {
    "frozen weights": ("torch.sin", "copy.deepcopy(model).requires_grad_(False)"),
    "batches": (
        "_, batch in checkpoints.enumerate(loader)",
        "(_, batch), _ in pairwise(checkpoints.enumerate(loader))",
    ),
}
"""By the row that names them: a teacher outside the dict, and a loop that reads one batch ahead."""


@pytest.mark.before_release
@pytest.mark.parametrize("row", FAULTS)
def test_the_drill_finds_what_the_dict_cannot_see(row, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("train.py").write_text(SCRIPT.replace(*FAULTS[row]))

    verdict = drill_in(tmp_path, [sys.executable, "train.py"], Options(is_quick=True))

    assert row in [finding.part for finding in verdict.findings if finding.result is Result.NOT_RESTORED], verdict


@pytest.mark.before_release
def test_the_copies_for_a_save_are_no_moving_average(tmp_path, monkeypatch):
    """The copy of BatchNorm's variance looks like an average of that layer's weight."""
    monkeypatch.chdir(tmp_path)
    with_statistics = "torch.nn.Sequential(torch.nn.Linear(8, 8), torch.nn.BatchNorm1d(8))"
    Path("train.py").write_text(SCRIPT.replace("torch.nn.Linear(8, 8)", with_statistics))

    verdict = drill_in(tmp_path, [sys.executable, "train.py"], Options(is_quick=True))

    assert verdict.outcome is Outcome.RIGHT, verdict
