"""With our iterators, a disturbed loop ends with the same bits as an undisturbed one, and as the script without them.

``exact/`` draws the trainings. A failure lists each finding with its seed and its configuration.
"""

from __future__ import annotations

import json
import subprocess
import sys
from pathlib import Path

import pytest

from tests.jobs.plain.exact.records import Disturbance, Place, Start
from tests.jobs.plain.exact.verdicts import Totals, check_resume, check_saves, list_differences

ROOT = Path(__file__).parents[3]

SEEDS_IN_CI = (4, 5, 6, 38, 48)
"""Cheap ones that together have two ranks, FSDP2, three kinds of loop, a kill in a save, and a notice."""
SEEDS = 300
SEEDS_IN_A_TEST = 25


def seed_lists():
    yield pytest.param(SEEDS_IN_CI, id="quick")
    for first in range(0, SEEDS, SEEDS_IN_A_TEST):
        seeds = range(first, first + SEEDS_IN_A_TEST)
        yield pytest.param(seeds, id=f"from-{first}", marks=pytest.mark.before_release)


@pytest.mark.needs_torch
@pytest.mark.needs_trainers
@pytest.mark.slow
@pytest.mark.timeout(1800)
@pytest.mark.parametrize("seeds", list(seed_lists()))
def test_each_resume_is_exact_and_no_undisturbed_job_changes(tmp_path, seeds):
    file = tmp_path / "totals.json"
    arguments = [f"--seeds={','.join(map(str, seeds))}", f"--totals={file}"]

    command = [sys.executable, "-m", "tests.jobs.plain.exact", *arguments]
    result = subprocess.run(command, cwd=ROOT, capture_output=True, text=True)

    assert result.returncode == 0, result.stdout + result.stderr
    totals = Totals(**json.loads(file.read_text()))
    assert totals.exact == len(seeds)
    assert totals.kills > 0
    assert totals.notices > 0
    assert totals.from_checkpoints >= len(seeds)


BATCHES = [Place(kind="batch", epoch=1, index=step, step=step) for step in range(4)]


def make_start(first: int, end: int, *, stopped_by: str | None = None, endings: tuple[dict, ...] = ()) -> Start:
    disturbance = stopped_by and Disturbance(kind=stopped_by, rank=0, place=BATCHES[end - 1])
    return Start(first_step=first, places=BATCHES[first:end], disturbance=disturbance, endings=list(endings))


@pytest.mark.parametrize(
    ("stopped_by", "start", "finding"),
    [
        ("kill", make_start(2, 4), None),
        ("kill", make_start(2, 3, stopped_by="kill"), None),
        ("kill", make_start(0, 4), "it begins at step 0"),
        ("kill", make_start(2, 3), "after step 2, it trains"),
        ("notice", make_start(2, 4), "it repeats a batch"),
    ],
)
def test_a_resume_must_train_exactly_the_batches_after_its_checkpoint(stopped_by, start, finding):
    previous = make_start(0, 3, stopped_by=stopped_by)

    findings = list(check_resume(start, previous, undisturbed=make_start(0, 4), saved_step=2))

    assert findings[0].startswith(finding) if finding else not findings


@pytest.mark.parametrize(("saved_step", "count"), [(0, 1), (1, 0)])
def test_a_start_may_leave_at_most_two_intervals_unsaved(saved_step, count):
    assert len(list(check_saves(make_start(0, 4), saved_step, every=1))) == count


def test_a_difference_on_the_last_rank_alone_is_found():
    expected = make_start(0, 4, endings=({"weights": "a"}, {"weights": "b"}))
    start = make_start(0, 4, endings=({"weights": "a"}, {"weights": "a"}))
    assert list_differences(start, expected) == ["weights of rank 1"]
