"""How the callbacks for trainers time a forward pass."""

from __future__ import annotations

from types import SimpleNamespace

import pytest

pytestmark = pytest.mark.needs_torch


@pytest.fixture
def stopwatch(monkeypatch):
    from rdzv_training.trainers import training

    monkeypatch.setattr(training, "monotonic", iter([10.0, 12.5, 99.0]).__next__)
    return training.Stopwatch()


@pytest.mark.parametrize(("device", "seconds"), [("cpu", 2.5), ("xla", 0.0)])
def test_only_the_first_forward_pass_of_a_step_counts(stopwatch, device, seconds):
    stopwatch.stop()  # of an evaluation
    stopwatch.start(SimpleNamespace(type=device))
    stopwatch.stop()
    stopwatch.stop()
    assert stopwatch.read() == seconds


def test_a_gpu_that_lags_behind_is_read_in_a_later_step(stopwatch, monkeypatch):
    """The GPU is a stand-in."""
    recorded, finished = [], []

    def record_event(_):
        recorded.append(SimpleNamespace(query=lambda: bool(finished), elapsed_time=lambda end: 250.0))
        return recorded[-1]

    monkeypatch.setattr("torch.cuda.Event", dict)
    monkeypatch.setattr("torch.cuda.current_stream", lambda _: SimpleNamespace(record_event=record_event))
    for _ in range(3):
        stopwatch.start(SimpleNamespace(type="cuda"))
        stopwatch.stop()
        assert stopwatch.read() == 0
    finished.append(True)
    assert (stopwatch.read(), len(recorded)) == (0.25, 2)
