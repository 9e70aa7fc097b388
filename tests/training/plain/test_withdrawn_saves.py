"""A save does not count if no batch of its loop trains after it: the resumed script would lack the last loss."""

from __future__ import annotations

from functools import partial

import pytest

from rdzv_training.plain import writing
from tests.training.plain.starts import (
    Killed,
    expect_exact_resume,
    expect_same,
    list_saved_steps,
    make_learner,
    make_loader,
    run,
)


def leave_out_last_batch(start, *, breaks, dies_after_epoch=None):
    """Three of the four batches train. The fourth is a step only if the script continues."""
    model, optimizer = make_learner()
    losses = []
    checkpoints = start.name(model=model, optimizer=optimizer, losses=losses)
    for epoch in checkpoints.epochs(3):
        for index, batch in checkpoints.enumerate(make_loader()):
            if index == 3 and breaks:
                break
            if index == 3:
                continue
            loss = start.train(model, optimizer, batch)

        losses.append(loss.item())
        if epoch == dies_after_epoch:
            raise Killed
    return model.state_dict(), losses


def leave_out_last_step(start, *, breaks, dies=False):
    model, optimizer = make_learner()
    for step in start.name(model=model, optimizer=optimizer).steps(4):
        if step == 3 and breaks:
            break
        if step == 3 and dies:
            raise Killed
        if step == 3:
            continue
        loss = start.train(model, optimizer)
    return model.state_dict(), loss


BOTH_WAYS = pytest.mark.parametrize("breaks", [True, False], ids=["break", "continue"])


@BOTH_WAYS
@pytest.mark.parametrize("epoch", [0, 1])
def test_a_kill_after_a_pass_resumes_with_the_last_batch_that_has_trained(tmp_path, breaks, epoch):
    script = partial(leave_out_last_batch, breaks=breaks)
    run(partial(script, dies_after_epoch=epoch), tmp_path)

    resumed = run(script, tmp_path, every=None)
    assert resumed.first_step == epoch * (3 if breaks else 4) + 2
    expect_same(resumed.result, run(script, None).result)


@pytest.mark.parametrize(("breaks", "saved"), [(True, [3, 6, 9]), (False, [4, 6, 9, 12])])
def test_a_withdrawn_save_is_made_before_the_next_pass_and_leaves_no_folder(tmp_path, breaks, saved):
    run(partial(leave_out_last_batch, breaks=breaks), tmp_path, every=3, keep=None)
    assert list_saved_steps(tmp_path) == saved
    assert len(list(tmp_path.glob("step-*"))) == len(saved)


@pytest.mark.parametrize(("breaks", "notice_in", "after"), [(True, 6, 6), (False, 7, 8)])
def test_a_notice_before_the_idle_batch_of_a_later_epoch_saves_in_the_next_pass(tmp_path, breaks, notice_in, after):
    script = partial(leave_out_last_batch, breaks=breaks)
    expect_exact_resume(script, tmp_path, every=None, notice_in=notice_in, after=after)


def test_a_resumed_job_still_knows_the_idle_batch_at_a_second_notice(tmp_path):
    script = partial(leave_out_last_batch, breaks=True)
    run(script, tmp_path, every=None, notice_in=4)
    expect_exact_resume(script, tmp_path, every=None, notice_in=6, after=6)


@pytest.mark.parametrize("ending", [{"breaks": True}, {"breaks": False, "dies": True}], ids=["break", "exception"])
def test_steps_that_are_left_at_the_top_resume_with_the_last_step_that_has_trained(tmp_path, ending):
    run(partial(leave_out_last_step, **ending), tmp_path)

    script = partial(leave_out_last_step, breaks=ending["breaks"])
    resumed = run(script, tmp_path)
    assert resumed.trained_steps == [3]
    expect_same(resumed.result, run(script, None).result)


def test_a_save_before_a_last_step_that_does_not_train_is_withdrawn(tmp_path):
    run(partial(leave_out_last_step, breaks=False), tmp_path, keep=None)
    assert list_saved_steps(tmp_path) == [1, 2, 4]


def test_a_save_counts_if_the_next_step_takes_long(tmp_path, monkeypatch):
    def script(start):
        with monkeypatch.context() as patch:
            patch.setattr(writing, "_VERDICT_SECONDS", 0)
            checkpoints = start.name(values={})
            for step in checkpoints.steps(2):
                if step == 1:
                    checkpoints._saver._background.wait()
                    raise Killed

    run(script, tmp_path)
    assert list_saved_steps(tmp_path) == [1]
