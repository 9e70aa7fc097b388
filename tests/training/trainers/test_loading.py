"""When the callbacks for trainers count the wait for a batch as slowness."""

from __future__ import annotations

import pytest

from rdzv_training.trainers import loading


@pytest.fixture
def delay(monkeypatch):
    def after(waits: list[float], batch: float, others: list[float], *, skipped: bool = False) -> float:
        monkeypatch.setattr(loading, "_last_batch", [batch])
        steps = loading.Loading()
        for wait in waits:
            steps.begin()
            monkeypatch.setattr(loading._waited, "seconds", loading._seconds_waited() + wait, raising=False)
            if skipped:
                steps.skip()
            steps.end(1 + len(others), lambda own: own + round(1e6 * sum(others)))
        return steps.delay

    return after


@pytest.mark.parametrize(
    ("waits", "batch", "others", "seconds"),
    [
        ([2, 2], 3, [1, 1], 2),
        ([0, 0, 0, 8], 3, [1, 1], 2),
        ([2, 2], 3, [2.9, 2.8], 0),
        ([0, 0], 3, [1, 1], 0),
        ([2, 2], 0, [0, 0], 0),
        ([2, 2], 3, [], 0),
    ],
    ids=["slow", "in bursts", "all are bound by loading", "it keeps up", "not timed", "alone"],
)
def test_a_wait_counts_only_if_the_loader_is_slower_than_the_others(delay, waits, batch, others, seconds):
    assert delay(waits, batch, others) == seconds


def test_the_wait_after_a_pause_does_not_count(delay):
    assert delay([60], 3, [1, 1], skipped=True) == 0
