"""Under Lightning, a sampler of the script's own skips the batches that are done, but only if it has begun anew."""

from __future__ import annotations

import pickle

import pytest
import torch
from torch.utils.data import DataLoader, IterableDataset, SequentialSampler

from rdzv_training.lightning.resume.own_orders import OwnOrder, has_own_order
from rdzv_training.lightning.resume.private import Wrappers
from rdzv_training.state.loaders import RestOfEpoch

ROWS = range(8)
FORWARDS = [0, 1, 2, 3]
BACKWARDS = [3, 2, 1, 0]


class Orders:
    """Each pass has the next of these orders."""

    def __init__(self, *orders):
        self.orders = list(orders)

    def __len__(self):
        return 4

    def __iter__(self):
        return iter(self.orders.pop(0))


class OwnSequence(SequentialSampler):
    pass


class Stream(IterableDataset):
    def __iter__(self):
        return iter([])


class StatefulLoader(DataLoader):
    state_dict = load_state_dict = None


class IteratingLoader(DataLoader):
    def __iter__(self):
        return iter([])


def watch(*orders) -> tuple[DataLoader, OwnOrder]:
    loader = DataLoader(ROWS, None, sampler=Orders(*orders), generator=torch.Generator())
    return loader, OwnOrder(loader, Wrappers())


def checksum_of(indices: list[int]) -> int | None:
    loader, order = watch(indices)
    list(loader)
    return order.checksum


@pytest.mark.parametrize(
    ("loader", "is_watched"),
    [
        pytest.param(DataLoader(ROWS, sampler=OwnSequence(ROWS)), True, id="a subclass"),
        pytest.param(DataLoader(ROWS, batch_sampler=[[0, 1]]), True, id="a batch sampler"),
        pytest.param(DataLoader(ROWS, shuffle=True), False, id="torch's sampler"),
        pytest.param(DataLoader(Stream()), False, id="a stream"),
        pytest.param(StatefulLoader(ROWS, sampler=OwnSequence(ROWS)), False, id="a state"),
        pytest.param(IteratingLoader(ROWS, sampler=OwnSequence(ROWS)), False, id="an iterator of its own"),
        pytest.param([[0, 1]], False, id="a list"),
    ],
)
def test_only_an_unknown_sampler_in_torchs_loader_is_watched(loader, is_watched):
    assert has_own_order(loader) == is_watched


@pytest.mark.parametrize("is_drawn_ahead", [False, True])
@pytest.mark.parametrize(
    ("resumed_order", "skipped_count", "samples"),
    [
        pytest.param(FORWARDS, 2, [2, 3], id="it repeats its order"),
        pytest.param(FORWARDS, 0, FORWARDS, id="no batch is done"),
        pytest.param([2, 3], 2, [2, 3], id="it resumes itself"),
        pytest.param([2, 3, 0, 1], 2, [2, 3, 0, 1], id="it resumes itself, and offers a whole epoch"),
        pytest.param(BACKWARDS, 2, BACKWARDS, id="it has another order"),
        pytest.param([], 2, [], id="it is empty"),
    ],
)
def test_a_resume_skips_batches_only_if_the_first_batch_comes_again(
    resumed_order, skipped_count, samples, is_drawn_ahead
):
    loader, order = watch(resumed_order, FORWARDS)

    order.prepare_resume(checksum_of(FORWARDS), skipped_count)
    if is_drawn_ahead:
        order.draw_ahead()
    batches = iter(loader)
    order.finish_resume()

    assert list(batches) == samples
    assert list(loader) == FORWARDS


@pytest.mark.parametrize(("skipped_count", "left"), [(0, FORWARDS), (1, [1, 2, 3]), (3, [3])])
def test_a_resume_takes_only_the_batches_that_are_done_from_the_sampler(skipped_count, left):
    """A sampler draws random numbers for its first batch, and the generators go back to before that batch."""
    indices = iter(FORWARDS)
    loader, order = watch(indices)

    order.prepare_resume(checksum_of(FORWARDS), skipped_count)
    iter(loader)
    order.finish_resume()

    assert list(indices) == left


@pytest.mark.parametrize("skipped_count", [0, 2])
def test_torchs_sampler_draws_ahead_too_even_if_no_batch_is_done(skipped_count):
    generator = torch.Generator()
    loader = DataLoader(ROWS, 2, shuffle=True, generator=generator)
    generator.manual_seed(0)
    batches = list(loader.batch_sampler)
    rest = RestOfEpoch(loader, skipped_count)

    generator.manual_seed(0)
    rest.draw_ahead()
    generator.manual_seed(1)

    assert list(rest) == batches[skipped_count:]


def test_a_resumed_epoch_keeps_its_checksum_and_the_next_epoch_has_its_own():
    loader, order = watch([2, 3], BACKWARDS, BACKWARDS)
    order.prepare_resume(checksum_of(FORWARDS), 2)
    iter(loader)
    order.finish_resume()

    list(loader)
    assert order.checksum == checksum_of(FORWARDS)

    order.begin_epoch()
    list(loader)
    assert order.checksum == checksum_of(BACKWARDS)


@pytest.mark.parametrize("batches_before_look", [0, 1])
def test_a_hook_that_looks_at_a_batch_changes_neither_the_epoch_nor_its_checksum(batches_before_look):
    loader, order = watch(FORWARDS, BACKWARDS)
    order.begin_epoch()
    batches = iter(loader)

    samples = [next(batches) for _ in range(batches_before_look)]
    assert next(iter(loader)) == BACKWARDS[0]

    assert [*samples, *batches] == FORWARDS
    assert order.checksum == checksum_of(FORWARDS)


def test_a_pass_from_before_the_epoch_gives_no_checksum():
    loader, order = watch(BACKWARDS, FORWARDS)
    earlier = iter(loader)
    order.begin_epoch()

    next(earlier)
    list(loader)

    assert order.checksum == checksum_of(FORWARDS)


def test_the_script_and_a_pickle_see_only_the_scripts_own_sampler():
    loader, order = watch(FORWARDS, BACKWARDS)
    list(loader)

    assert type(loader.sampler) is Orders
    assert pickle.loads(pickle.dumps(order)).orders == [BACKWARDS]
