"""How many batches of a Lightning epoch count as done after the number of ranks has changed."""

from __future__ import annotations

import pytest

from rdzv_training.lightning.resume.shares import keep_share
from rdzv_training.trainers.resuming import Feed

HALF = Feed(samples=64, place=32)


@pytest.mark.parametrize(
    ("saved_count", "feed", "total_count", "batches_per_step", "count"),
    [
        pytest.param(16, HALF, 16, 1, 8, id="twice the ranks"),
        pytest.param(8, HALF, 11, 1, 5, id="an uneven share repeats samples, and omits none"),
        pytest.param(16, HALF, 14, 4, 4, id="back to a whole step"),
        pytest.param(1, Feed(samples=64, place=2), 16, 1, 0, id="less than a batch"),
        pytest.param(16, HALF, 32, 3, 16, id="the same ranks, within a step"),
        pytest.param(3, Feed(samples=13, place=6), 7, 1, 3, id="the same ranks, with a short last batch"),
        pytest.param(8, HALF, 32, 1, 8, id="half the ranks"),
        pytest.param(16, Feed(), 16, 1, 16, id="a loader that may resume itself"),
    ],
)
def test_no_larger_share_of_an_epoch_counts_as_done_than_at_the_save(
    saved_count, feed, total_count, batches_per_step, count
):
    assert keep_share(saved_count, feed, total_count=total_count, batches_per_step=batches_per_step) == count
