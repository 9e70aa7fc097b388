"""Both forms of ``Checkpoints`` with ``keep_every``, for a folder and for a bucket."""

from __future__ import annotations

import pytest

from tests.training.checkpoints.jobs import Job
from tests.training.plain.starts import run


def train_with_function(place, steps, **options):
    Job(place, **options).train(steps).checkpoints.finish()


def train_with_dict(place, steps, **options):
    run(lambda start: list(start.name(values={}).steps(steps)), place, **options)


BOTH_FORMS = pytest.mark.parametrize("train", [train_with_dict, train_with_function], ids=["dict", "function"])


def expect_milestones_to_stay(train, place, list_steps):
    train(place, 4, every=3, keep=1, keep_every=4)
    train(place, 9, every=None, keep=1, keep_every=4)
    assert list_steps() == [4, 8, 9], list_steps()

    train(place, 13, every=4, keep=1)
    assert list_steps() == [4, 8, 13], list_steps()
