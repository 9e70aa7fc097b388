"""What can go wrong when a callback finishes a step after a resume. ``test_phases.py`` has the real trainers."""

from __future__ import annotations

from statistics import StatisticsError
from unittest.mock import Mock

import pytest

from rdzv_launcher.worker.missing_values import tolerate_missing_values


class Callback:
    def on_evaluate(self, error):
        raise error


class DivergedError(RuntimeError):
    pass


@pytest.mark.parametrize("error", [ZeroDivisionError, IndexError, AttributeError, StatisticsError, RuntimeError])
def test_an_epoch_without_batches_may_miss_their_values(error):
    callback = Callback()
    with tolerate_missing_values([callback], "on_evaluate", "on_log"):
        for _dataset in range(2):
            with pytest.warns(UserWarning, match="The training continues"):
                callback.on_evaluate(error)
    with pytest.raises(error):
        callback.on_evaluate(error)


@pytest.mark.parametrize("error", [OSError, DivergedError, Exception])
def test_its_other_errors_end_the_worker(error):
    callback = Callback()
    with pytest.raises(error, match=r"^its own"), tolerate_missing_values([callback], "on_evaluate"):
        callback.on_evaluate(error("its own"))


@pytest.mark.needs_torch
def test_a_failed_save_is_no_missing_value_although_torch_raises_the_same_class(tmp_path):
    torch = pytest.importorskip("torch")

    class Exporter:
        def on_log(self):
            torch.stack([])

        def on_epoch_end(self):
            torch.save({}, tmp_path / "no folder" / "model.pt")

    with tolerate_missing_values([callback := Exporter()], "on_log", "on_epoch_end"):
        with pytest.warns(UserWarning, match="raised RuntimeError"):
            callback.on_log()
        with pytest.raises(RuntimeError, match="no folder"):
            callback.on_epoch_end()


@pytest.mark.needs_torch
@pytest.mark.parametrize(("comes_after", "warned", "finishes"), [(1, 0, True), (60, 1, True), (999, 1, False)])
def test_a_long_wait_for_the_callback_of_another_worker_is_reported(
    comes_after, warned, finishes, monkeypatch, recwarn
):
    from rdzv_launcher.worker import training

    seconds = []
    monkeypatch.setattr(training, "sleep", seconds.append)
    monkeypatch.setattr(training, "monotonic", lambda: sum(seconds))
    store = Mock(add=lambda *_: 1 + (sum(seconds) > comes_after))
    monkeypatch.setattr(training, "_store", lambda: store)
    monkeypatch.setattr(training, "worker", Mock())
    monkeypatch.setattr(training.dist, "get_world_size", lambda: 2)
    assert training.Training(pause=100, notice_every=1).all_finish_steps(wait=True) == finishes
    assert sum("1 of 2 workers" in str(warning.message) for warning in recwarn) == warned
