"""What a callback learns of another worker from the counts in their store. ``test_shards.py`` has real old ones."""

from __future__ import annotations

import itertools
from unittest import mock

import pytest

pytestmark = pytest.mark.needs_torch

# What each release adds to which key, in a job of two workers.
COUNTS = {
    "no callback": {},
    "0.1.14": {"": 1},
    "0.1.15": {"/finish": 1, "": 1},
    "0.1.16": {"/0.1.16": 1, "": 3},
    "0.1.17": {"/0.1.17": 1, "/0.1.16": 1, "": 3},
    "0.1.17, after a restart": {"/0.1.17": 3, "/0.1.16": 3, "": 9},
    "after a round of three": {"/0.1.18": 4, "/0.1.17": 4, "/0.1.16": 4, "/shares": 15, "": 3 * 4 + 3},
    "0.1.17, after a round of three": {"/0.1.17": 4, "/0.1.16": 4, "": 3 * 4 + 3},
}


@pytest.fixture
def all_reduce():
    with mock.patch("torch.distributed.all_reduce") as all_reduce:
        yield all_reduce


def begin_second_step_beside(other: str, notice_every: int = 1):
    import torch

    store = torch.distributed.HashStore()
    for suffix, count in COUNTS[other].items():
        store.add(f"rdzv/callbacks/0{suffix}", count)
    return begin_second_step(store, workers=2, notice_every=notice_every)


def begin_second_step(store, workers: int, notice_every: int = 1):
    import torch

    from rdzv_launcher.worker import training

    with (
        mock.patch.multiple(training, find_store=lambda: store, _has_peers=lambda: True, _trainings=itertools.count()),
        mock.patch.multiple(torch.distributed, get_world_size=lambda: workers, get_rank=lambda: 1),
    ):
        loop = training.Training(pause=60, notice_every=notice_every)
        loop.prepare()
        loop.step(1)
        loop.begin_forward(1, torch.device("cpu"))
    return loop


@pytest.mark.parametrize("other", ["0.1.14", "0.1.15", "0.1.16"])
def test_an_older_callback_is_refused_before_any_collective(all_reduce, other):
    with pytest.raises(RuntimeError, match=r"rank 1 .* another worker has 0\.1\.16 or before\. Upgrade"):
        begin_second_step_beside(other)
    assert not all_reduce.called


@pytest.mark.parametrize(("other", "all_reduces"), [("0.1.17", 1), ("no callback", 0)])
def test_the_last_release_and_a_worker_without_a_callback_are_accepted(all_reduce, other, all_reduces):
    begin_second_step_beside(other)
    assert all_reduce.call_count == all_reduces


def test_a_callback_without_collectives_refuses_nobody(all_reduce):
    begin_second_step_beside("0.1.16", notice_every=0)
    assert not all_reduce.called


@pytest.mark.parametrize(
    ("other", "numbers"), [("0.1.17", 2), ("0.1.17, after a restart", 1), ("after a round of three", 2)]
)
def test_notice_check_all_reduces_as_many_numbers_as_the_other_worker(all_reduce, other, numbers):
    loop = begin_second_step_beside(other)
    with mock.patch("rdzv_launcher.worker.training._has_peers", return_value=True):
        loop.check(2, "cpu")
    assert len(all_reduce.call_args.args[0]) == numbers


@pytest.mark.parametrize("other", ["after a round of three", "0.1.17, after a round of three"])
def test_shrunk_job_in_a_reused_store_is_not_taken_for_mixed_releases(all_reduce, other):
    begin_second_step_beside(other)
    assert not all_reduce.called


def test_shrunk_job_with_a_callback_on_one_rank_is_not_taken_for_mixed_releases(all_reduce):
    import torch

    store = torch.distributed.HashStore()
    begin_second_step(store, workers=4)
    begin_second_step(store, workers=3)
    assert not all_reduce.called
