"""What a dict of objects downloads from a bucket, and which checkpoints stay there."""

from __future__ import annotations

import tempfile

import pytest
import torch

from rdzv_core.worker.checkpoints import Checkpoints
from tests.clouds import CLOUD_MARKS
from tests.training.checkpoints.jobs import on_ranks
from tests.training.plain.milestones import BOTH_FORMS, expect_milestones_to_stay

pytestmark = [*CLOUD_MARKS, pytest.mark.before_release, pytest.mark.xdist_group("bucket"), pytest.mark.timeout(600)]

MEGABYTE = 10**6


@BOTH_FORMS
def test_milestones_outlast_restarts_and_a_later_job_without_keep_every(bucket, train):
    expect_milestones_to_stay(train, bucket.url, bucket.list_complete_steps)


def test_a_host_downloads_each_file_once_and_keeps_none_after_the_next_save(bucket, link, monkeypatch, tmp_path):
    for name, value in link.variables.items():
        monkeypatch.setenv(name, value)
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path))

    def train(rank, steps):
        common, own = torch.zeros(4 * MEGABYTE, dtype=torch.uint8), torch.zeros(MEGABYTE, dtype=torch.uint8)
        checkpoints = Checkpoints(bucket.url, {"common": common, "own": own})
        for _ in checkpoints.steps(steps):
            common += 1
            own += rank + 1
        return checkpoints, (common.unique().item(), own.unique().item())

    assert [rank.result()[1] for rank in on_ranks(3, lambda rank: train(rank, 1))] == [(1, 1), (1, 2), (1, 3)]
    assert [link.bytes[way] // MEGABYTE for way in ("up", "down")] == [4 + 3, 0]

    resumed = on_ranks(3, lambda rank: train(rank, 2))
    assert [rank.result()[1] for rank in resumed] == [(2, 2), (2, 4), (2, 6)]
    assert link.bytes["down"] // MEGABYTE == 4 + 3
    assert list(tmp_path.rglob("*.pt")) == []
