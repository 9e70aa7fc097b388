"""A save copies the state and writes it in the background. Without memory for the copy, it writes at once."""

from __future__ import annotations

import errno
import threading

import pytest
import torch

from rdzv_core.worker.checkpoints import find_latest
from rdzv_training.plain import copies, writing
from tests.training.plain.starts import expect_exact_resume, expect_same, list_saved_steps, run, train_steps


def call_before_each_file(monkeypatch, call):
    save = writing.save_loadably

    def call_and_save(*arguments, **options):
        call()
        save(*arguments, **options)

    monkeypatch.setattr(writing, "save_loadably", call_and_save)


def test_the_next_step_runs_during_the_write_and_does_not_change_it(tmp_path, monkeypatch):
    has_changed = threading.Event()
    waits = []
    call_before_each_file(monkeypatch, lambda: waits.append(has_changed.wait(30)))

    def script(start):
        values = {"tensor": torch.zeros(()), "list": [], "set": set()}
        for step in start.name(values=values).steps(3):
            values["tensor"] += 1
            values["list"].append(step)
            values["set"].add(step)
            if step == 2:
                has_changed.set()

    run(script, tmp_path, every=2)

    assert set(waits) == {True}
    assert torch.load(min(tmp_path.glob("step-*")) / "values.pt") == {"tensor": 2, "list": [0, 1], "set": {0, 1}}


@pytest.mark.parametrize("available", [0, 10**9])
def test_only_without_memory_the_saves_write_in_the_foreground_and_log_that_once(
    tmp_path, monkeypatch, caplog, available
):
    threads = set()
    call_before_each_file(monkeypatch, lambda: threads.add(threading.current_thread()))
    monkeypatch.setattr(copies, "available_memory", lambda: available)

    run(train_steps, tmp_path / "whole", keep=None)
    assert list_saved_steps(tmp_path / "whole") == [1, 2, 3, 4, 5]
    assert [thread is threading.current_thread() for thread in threads] == [not available]
    assert caplog.text.count("Saves stop the training until they are written") == (not available)

    expect_exact_resume(train_steps, tmp_path / "killed", every=2, kill_in=3, after=2)


def test_a_failed_write_ends_the_training_and_never_counts(tmp_path, monkeypatch):
    def fail():
        raise OSError(errno.ENOSPC, "full")

    call_before_each_file(monkeypatch, fail)
    with pytest.raises(OSError, match="full"):
        run(train_steps, tmp_path)
    assert find_latest(tmp_path) is None


def test_tied_tensors_are_stored_once_and_views_keep_their_own_values(tmp_path):
    whole = torch.rand(500, 500)
    values = {"whole": whole, "tied": whole.detach(), "row": whole[0], "corner": whole[:2, :2].T, "empty": whole[:0]}

    run(lambda start: list(start.name(values=values).steps(1)), tmp_path)

    file = find_latest(tmp_path) / "values.pt"
    expect_same(torch.load(file), values)
    assert file.stat().st_size < 1.1 * whole.nbytes


def test_a_tensor_that_changes_its_shape_or_type_between_saves_is_saved_as_it_is(tmp_path):
    tensors = [torch.ones(1), torch.full((3,), 2.0), torch.full((3,), 0.1, dtype=torch.float64)]

    def script(start):
        values = {}
        for step in start.name(values=values).steps(3):
            values["tensor"] = tensors[step]

    run(script, tmp_path, keep=None)
    expect_same([torch.load(file)["tensor"] for file in sorted(tmp_path.glob("*/values.pt"))], tensors)
