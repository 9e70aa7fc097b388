"""Whether a round goes on where the last one had got to."""

from __future__ import annotations

import pytest

from rdzv_core.events import StartedOver, TrainingChanged
from rdzv_engine.for_launcher import WorkersEnded
from rdzv_launcher.rules.signs import WorkerSigns
from rdzv_launcher.watchers.interface import Action, Emit, Round
from rdzv_launcher.watchers.resumes import KEY, Furthest, Resumes
from rdzv_launcher.worker.notes import ResumeWarning
from tests.launcher.scenes import begun, look, said, snapshot


def after(*steps: int) -> WorkerSigns:
    """The signs of a worker that has reported these steps."""
    has_step_gone_down = list(steps) != sorted(steps)
    return WorkerSigns(
        progress_called_at=1,
        step=steps[-1],
        progress_count=len(steps),
        first_step=None if has_step_gone_down else steps[0],
        has_step_gone_down=has_step_gone_down,
    )


def end_rounds(resumes: Resumes, workers: list[WorkerSigns]) -> list[Action]:
    """Let each worker have one round. Return the actions at the end of the last."""
    for number, signs in enumerate(workers, 1):
        actions = list(resumes.end(snapshot(1, signs, WorkerSigns(), round=Round(number=number))))
        resumes.begin(Round(number=number + 1))
    return actions


FAR, NO_STEPS = after(*range(1, 51)), WorkerSigns(progress_called_at=1, progress_count=500)


@pytest.mark.parametrize(
    ("earlier", "now", "first"),
    [
        pytest.param([FAR], after(1, 2), 1, id="from step 1"),
        pytest.param([FAR], after(*range(900)), 0, id="already beyond the old step at the first look"),
        pytest.param([FAR, WorkerSigns(), after(1, 2, 3)], after(1, 2), 1, id="after short rounds"),
        pytest.param([after(0, 100, 200)], after(0, 100), 0, id="a report in each hundred steps"),
        pytest.param([FAR], after(0, 0, 0, 1), 0, id="several reports in a step"),
        pytest.param([FAR], after(41, 42), None, id="from a checkpoint"),
        pytest.param([FAR], after(0), None, id="the checkpoint may still be loaded"),
        pytest.param([FAR], after(0, 41, 42), None, id="step 0 before the checkpoint is loaded"),
        pytest.param([FAR, after(0, 51, 52)], after(0, 51, 52), None, id="the same twice"),
        pytest.param([after(*range(1, 20))], after(1, 2), None, id="a few steps"),
        pytest.param([after(*range(50), *range(30)), FAR], after(0, 1), None, id="steps of each epoch"),
        pytest.param([FAR], after(48, 49, 0, 1), None, id="a new epoch before the first look"),
        pytest.param([NO_STEPS], after(0, 1), None, id="no steps before"),
        pytest.param([FAR], NO_STEPS, None, id="no steps now"),
    ],
)
def test_round_that_starts_over_instead_of_resuming_is_reported_once(
    earlier: list[WorkerSigns], now: WorkerSigns, first: int | None
):
    resumes = begun(Resumes)
    end_rounds(resumes, earlier)
    event = Emit(StartedOver, {"rank": 0, "step": first, "last_round": 1, "reached": earlier[0].step})
    assert look(resumes, 2, WorkerSigns(), now) == ([] if first is None else [event])
    assert look(resumes, 3, WorkerSigns(), now) == []


@pytest.mark.parametrize(
    ("rounds", "step", "advanced"),
    [
        pytest.param([after(5, 9)], 9, False, id="the first round"),
        pytest.param([after(5, 9), after(5, 7)], 7, False, id="from the same checkpoint"),
        pytest.param([after(5, 9), after(8, 9)], 9, True, id="from another one"),
        pytest.param([after(5, 9), WorkerSigns(), after(8, 9)], 9, True, id="after a round without steps"),
        pytest.param([after(5, 9), WorkerSigns()], None, False, id="no steps"),
        pytest.param([after(5, 9, 0)], 0, True, id="a new epoch"),
    ],
)
def test_the_leader_hears_how_far_a_round_has_got(rounds: list[WorkerSigns], step: int | None, advanced: bool):
    (ended,) = end_rounds(begun(Resumes), rounds)
    assert ended == WorkersEnded(step, advanced=advanced)


@pytest.mark.parametrize(
    ("signs", "resumed"),
    [
        pytest.param(after(41, 42, 43), True, id="from a checkpoint"),
        pytest.param(after(500, 600, 700), True, id="the same in hundreds"),
        pytest.param(after(1, 2, 3), False, id="each process counts from the beginning"),
        pytest.param(after(100, 200, 300), False, id="each process counts its hundreds from the beginning"),
        pytest.param(after(5, 5, 5), False, id="one long epoch"),
        pytest.param(after(0, 5, 5, 5), False, id="step 0 before the checkpoint is loaded, and then one long epoch"),
        pytest.param(after(4, 5, 5), False, id="the epoch of the checkpoint, and then the next one"),
        pytest.param(WorkerSigns(), False, id="no steps"),
    ],
)
def test_the_leader_hears_whether_a_round_has_counted_on_from_a_checkpoint(signs: WorkerSigns, resumed: bool):
    (ended,) = end_rounds(begun(Resumes), [signs])
    assert ended.resumed == resumed


@pytest.mark.parametrize(("next_round", "is_repeated"), [(WorkerSigns(), True), (after(7, 8), False)])
def test_resume_warning_is_emitted_once_and_repeated_at_exit_unless_resolved(next_round, is_repeated):
    resumes, warning = begun(Resumes), ResumeWarning("the batch has shrunk", 1200)
    event = Emit(TrainingChanged, {"rank": 0, "reason": warning.text, "left_out": 1200})
    assert [look(resumes, now, after(7, 8), resume_warning=warning) for now in (1, 2)] == [[event], []]
    resumes.begin(Round(number=2))
    look(resumes, 3, next_round)
    assert ("1,200 samples" in said(resumes.close())) == is_repeated
    assert not said(resumes.close())


@pytest.mark.needs_torch
@pytest.mark.parametrize("steps", [(0, 30, 50), (50, 30, 0), (30, 50, 50)])
def test_the_members_agree_on_the_furthest_step(steps: tuple[int, ...]):
    import torch.distributed as dist

    store, members = dist.HashStore(), [begun(Resumes) for _ in steps]
    store.set(KEY, "what no release writes")
    for member, step in zip(members, steps, strict=True):
        member.furthest = Furthest(step=step, round=1) if step else Furthest()
        member.offer(store)
    for member in members:
        member.learn(store)
    assert {member.furthest for member in members} == {Furthest(step=50, round=1)}
