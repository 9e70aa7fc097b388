"""``keep_every`` saves each Nth step and never deletes it: with a dict and with a function."""

from __future__ import annotations

from functools import partial

import pytest

from rdzv_core.worker.checkpoints import Checkpoints
from tests.training.checkpoints.jobs import Job
from tests.training.plain.milestones import BOTH_FORMS, expect_milestones_to_stay
from tests.training.plain.starts import backward, list_saved_steps, make_learner, run, train_epochs


@BOTH_FORMS
@pytest.mark.parametrize(
    ("options", "steps", "saved"),
    [
        ({"every": None, "keep": 2}, 10, [4, 8, 10]),
        ({"every": None, "keep": 1, "notice_every": 0}, 12, [4, 8, 12]),
        ({"every": 3, "keep": 1}, 10, [4, 8, 10]),
        ({"every": 3, "keep": 2}, 11, [4, 8, 9, 11]),
        ({"every": 3, "keep": None}, 7, [3, 4, 6, 7]),
        ({"every": 1, "keep": 1, "notice_every": 5}, 6, [4, 6]),
    ],
)
def test_which_steps_stay_if_each_fourth_is_kept(tmp_path, train, options, steps, saved):
    train(tmp_path, steps, keep_every=4, **options)
    assert list_saved_steps(tmp_path) == saved


@BOTH_FORMS
def test_milestones_outlast_restarts_and_a_later_job_without_keep_every(tmp_path, train):
    expect_milestones_to_stay(train, tmp_path, partial(list_saved_steps, tmp_path))


@pytest.mark.parametrize("kill_in", [4, 5, 7])
def test_a_kill_around_a_milestone_neither_loses_nor_doubles_it(tmp_path, kill_in):
    options = {"every": 3, "keep": 1, "keep_every": 4}
    run(train_epochs, tmp_path, kill_in=kill_in, **options)
    run(train_epochs, tmp_path, **options)
    assert list_saved_steps(tmp_path) == [4, 8, 12]


def test_with_accumulation_a_milestone_is_the_next_step_of_the_optimizer(tmp_path):
    def script(start):
        model, optimizer = make_learner()
        for step in start.name(model=model, optimizer=optimizer).steps(1, 12):
            backward(model)
            if step % 3 == 0:
                optimizer.step()

    run(script, tmp_path, keep=1, keep_every=4)
    assert list_saved_steps(tmp_path) == [6, 9, 11]


def test_a_withdrawn_milestone_is_made_before_the_next_pass(tmp_path):
    def script(start):
        model, optimizer = make_learner()
        checkpoints = start.name(model=model, optimizer=optimizer)
        for _ in checkpoints.epochs(2):
            for index, _ in checkpoints.enumerate("abcde"):
                if index < 4:
                    start.train(model, optimizer)

    run(script, tmp_path, every=None, keep=1, keep_every=4)
    assert list_saved_steps(tmp_path) == [5, 8, 10]


def test_a_function_whose_script_skips_steps_keeps_the_first_after_each_multiple(tmp_path):
    job = Job(tmp_path, every=1, keep=1, keep_every=4)
    for step in (3, 6, 7, 9, 10):
        job.checkpoints.after_step(step)
    job.finish()
    assert list_saved_steps(tmp_path) == [6, 9, 10]


@pytest.mark.parametrize("keep_every", [0, -1, 1.5, True, "4"])
def test_keep_every_must_be_a_count(tmp_path, keep_every):
    with pytest.raises(ValueError, match="'keep_every' must be a positive number of steps or None"):
        Checkpoints(tmp_path, print, keep_every=keep_every)
