"""What a callback learns of another worker from the counts in their store. ``test_shards.py`` has real workers."""

from __future__ import annotations

import itertools
from unittest import mock

import pytest

pytestmark = pytest.mark.needs_torch

# What the other worker adds to which key, in a job of two workers.
COUNTS = {
    "no callback": {},
    "0.1.27": {"/0.1.17": 1, "/0.1.18": 1, "/0.1.27": 1, "/0.1.27/ranks of 2": 1},
    "after a round of three": {"/0.1.17": 4, "/0.1.18": 4, "/0.1.27": 4},
}


@pytest.fixture
def all_reduce():
    with mock.patch("torch.distributed.all_reduce") as all_reduce:
        yield all_reduce


def begin_second_step_beside(other: str):
    import torch

    store = torch.distributed.HashStore()
    for suffix, count in COUNTS[other].items():
        store.add(f"rdzv/callbacks/0{suffix}", count)
    return begin_second_step(store, workers=2)


def begin_second_step(store, workers: int):
    import torch

    from rdzv_training.trainers import training

    with (
        mock.patch.multiple(training, find_store=lambda: store, _has_peers=lambda: True, _trainings=itertools.count()),
        mock.patch.multiple(torch.distributed, get_world_size=lambda: workers, get_rank=lambda: 1),
    ):
        loop = training.Training(pause=60, notice_every=1)
        loop.prepare()
        loop.step(1)
        loop.begin_forward(1, torch.device("cpu"))
    return loop


@pytest.mark.parametrize(("other", "all_reduces"), [("0.1.27", 1), ("no callback", 0), ("after a round of three", 0)])
def test_a_step_begins_with_an_all_reduce_only_if_all_workers_have_the_callback(all_reduce, other, all_reduces):
    begin_second_step_beside(other)
    assert all_reduce.call_count == all_reduces


@pytest.mark.parametrize("other", COUNTS)
def test_notice_check_all_reduces_two_numbers_as_0_1_27_does(all_reduce, other):
    loop = begin_second_step_beside(other)
    with mock.patch("rdzv_training.trainers.training._has_peers", return_value=True):
        loop.check(2, "cpu")
    assert len(all_reduce.call_args.args[0]) == 2


def test_the_counts_that_0_1_27_compares_are_both_written(all_reduce):
    import torch

    store = mock.Mock(wraps=torch.distributed.HashStore())
    begin_second_step(store, workers=2)
    counted = [call.args[0] for call in store.add.call_args_list if call.args[1]]
    assert counted[:2] == ["rdzv/callbacks/0/0.1.17", "rdzv/callbacks/0/0.1.27"]


def test_shrunk_job_with_a_callback_on_one_rank_makes_no_all_reduce(all_reduce):
    import torch

    store = torch.distributed.HashStore()
    begin_second_step(store, workers=4)
    begin_second_step(store, workers=3)
    assert not all_reduce.called
