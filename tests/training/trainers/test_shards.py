"""Workers whose shards differ in length make the same collectives, and save together. A training has eight steps."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from itertools import product
from pathlib import Path
from typing import Any
from unittest import mock

import pytest

from tests.jobs.launcher import TRAINERS, python_path

pytestmark = [
    pytest.mark.before_release,
    pytest.mark.needs_torch,
    pytest.mark.needs_trainers,
    pytest.mark.slow,
    pytest.mark.timeout(1800),
    pytest.mark.xdist_group("shards"),
]

STREAM = {"loaders": ["stream", "stream"]}
VALIDATES = {"val_check_interval": 3}
EVALUATES = {"eval_strategy": "steps", "eval_steps": 3}
KEEPS_BEST_EPOCH = {**EVALUATES, "save_strategy": "epoch", "metric_for_best_model": "loss"}
CHECKS_BETWEEN_EPOCHS = ("transformers", [3, 3], None, {"notice_every": 3}, [])
BY_EPOCH = {"check_val_every_n_epoch": 1, "val_check_interval": 1.0}
VALIDATES_UNFORESEEN = ("lightning", [9, 9], 2, {"validates_after": 2}, [2])

# The trainer, the batches of each shard, the step of the notice, settings, and the steps after which the workers save.
REPORTS_AT_ONCE = [
    ("lightning", [3, 5], 2, {"limit_val_batches": 0}, [2]),
    ("lightning", [5, 5], 2, BY_EPOCH, [2]),
    ("lightning", [5, 5], 3, {**BY_EPOCH, **VALIDATES}, [4]),
    ("transformers", [3, 5], 2, {}, [2]),
    ("transformers", [5, 5], 3, {**EVALUATES, "loaders": ["prepared", "prepared"]}, [3]),
    ("transformers", [5, 5], 3, {"ends_epoch": "before ours"}, [3]),
    ("transformers", [5, 5], 2, {"ends_epoch": "at the save"}, [2]),
    ("lightning", [5, 5], 3, {**BY_EPOCH, **VALIDATES, "fetches": True}, [4]),
]
CONFIRMS = [
    ("lightning", [5, 5], 2, {**STREAM, "limit_val_batches": 0}, [2]),
    VALIDATES_UNFORESEEN,
    ("transformers", [5, 5], 2, {"loaders": ["stream", "sized"]}, [2]),
    ("transformers", [5, 3], 3, {"loaders": ["sized", "stream"]}, [3, 4]),
    ("transformers", [5, 3], 3, {"loaders": ["sized", "overstated stream"]}, [3, 4]),
    ("transformers", [3, 5], 3, {"loaders": ["overstated batches", "sized"]}, [3, 4]),
    ("transformers", [5, 5], 2, {"ends_epoch": "before ours"}, [2, 3]),
    ("transformers", [5, 5], 2, {"ends_epoch": "after ours"}, [2, 3]),
]
if TRAINERS.name != "trainers-oldest":  # Lightning 2.5.0 cannot validate by time
    CONFIRMS.append(("lightning", [5, 5], 2, {**BY_EPOCH, "val_check_interval": {"hours": 1}}, [2]))

SCENES = [
    *REPORTS_AT_ONCE,
    *CONFIRMS,
    ("lightning", [3, 5], None, {}, []),
    ("lightning", [3, 5], None, STREAM, []),
    ("lightning", [4, 5], None, VALIDATES, []),
    ("lightning", [3, 5], 2, {}, [2]),
    ("lightning", [3, 5], 3, {}, [4]),
    ("lightning", [5, 3], 3, STREAM, [4]),
    ("lightning", [3, 4], 3, {}, [5]),
    ("lightning", [4, 5], 3, VALIDATES, [5]),  # the limit of two postponements
    ("lightning", [1, 5], 1, {}, [3]),  # the same
    ("lightning", [3, 5], 1, {"notice_every": 3}, [4]),
    ("lightning", [3, 5], 8, {}, []),
    ("transformers", [3, 5], None, {}, []),
    ("transformers", [3, 5], None, STREAM, []),
    ("transformers", [3, 5], None, EVALUATES, []),
    ("transformers", [3, 5], None, {"logging_steps": 1}, []),
    ("transformers", [3, 5], 3, {}, [4]),
    ("transformers", [5, 3], 3, EVALUATES, [4]),
    ("transformers", [3, 3], 3, KEEPS_BEST_EPOCH, [3]),
    ("transformers", [3, 3], 1, {**KEEPS_BEST_EPOCH, "eval_steps": 1}, [3]),
    ("transformers", [5, 5], 3, KEEPS_BEST_EPOCH, [4]),  # a checkpoint of step 3 could become the best
    ("transformers", [3, 6], 6, {}, [6]),  # both epochs end there
    ("transformers", [1, 5], 1, {}, [3]),  # the limit of two postponements
    ("transformers", [3, 5], 1, {"notice_every": 3}, [4]),
    ("transformers", [3, 5], 3, STREAM, [3, 4]),  # the end of a stream is not foreseen
    ("transformers", [1, 5], 1, STREAM, [1, 2, 3]),
    ("transformers", [3, 5], 8, {}, []),
    CHECKS_BETWEEN_EPOCHS,
]


def play(scenes: list[tuple], folder: Path) -> list[tuple[dict[str, Any], ...]]:
    """Return what both ranks have done in each scene."""
    folder.mkdir(exist_ok=True)
    command = [sys.executable, Path(__file__).with_name("shards.py"), json.dumps([scene[:4] for scene in scenes])]
    variables = {**os.environ, "PYTHONPATH": python_path(TRAINERS), "OMP_NUM_THREADS": "1", "GLOO_SOCKET_IFNAME": "lo"}
    ended = subprocess.run(command, env=variables, cwd=folder, capture_output=True, text=True, check=False)

    assert ended.returncode == 0, ended.stderr[-9000:]
    by_rank = [json.loads((folder / f"rank-{rank}.json").read_text()) for rank in range(2)]
    return list(zip(*by_rank, strict=True))


@pytest.fixture(scope="module")
def results(tmp_path_factory: pytest.TempPathFactory) -> list[tuple[dict[str, Any], ...]]:
    return play(SCENES, tmp_path_factory.mktemp("shards"))


@pytest.mark.parametrize("number", range(len(SCENES)))
def test_both_workers_train_to_the_end_or_wait_after_the_same_save(results, number):
    saves = SCENES[number][-1]
    last_step = saves[-1] if saves else 8
    for seen in results[number]:
        assert (seen["saves"], seen["steps"], seen["waits"]) == (saves, last_step, bool(saves)), SCENES[number]


@pytest.mark.parametrize("scene", REPORTS_AT_ONCE + CONFIRMS)
def test_an_all_reduce_follows_a_save_only_if_that_may_become_outdated_on_some_worker(results, scene):
    """A host that dies during the save would keep the others in that all-reduce."""
    both = results[SCENES.index(scene)]
    assert [seen["confirms"] for seen in both] == [scene in CONFIRMS] * 2, scene


def test_no_worker_asks_for_a_notice_after_its_last_step(results):
    """The launcher would restart the finished job."""
    at_the_end = [both for scene, both in zip(SCENES, results, strict=True) if scene[2] == 8]
    assert [seen["asked_in"] for both in at_the_end for seen in both] == [7] * 4


def test_the_first_step_of_an_epoch_is_timed(results):
    """It may be the only one that is due. Without its time, a slow node would never be found."""
    both = results[SCENES.index(CHECKS_BETWEEN_EPOCHS)]
    assert [seen["timed"] for seen in both] == [[4, 5, 6, 7, 8]] * 2  # each step reports the latest time


@pytest.mark.needs_history
def test_job_with_callbacks_of_the_last_release_saves_together_and_does_not_hang(tmp_path):
    mixes = (["0.1.27", "today"], ["today", "0.1.27"])
    scenes = [("lightning", [5, 5], 7, {**VALIDATES, "save_steps": 3, "releases": releases}) for releases in mixes]
    scenes += [("transformers", [3, 3], 5, {**EVALUATES, "releases": releases}) for releases in mixes]

    for scene, both in zip(scenes, play(scenes, tmp_path), strict=True):
        saves = [3, 6, 7] if scene[0] == "lightning" else [5]
        assert [(seen["saves"], seen["waits"]) for seen in both] == [(saves, True)] * 2, scene


@pytest.mark.needs_history
def test_workers_save_at_the_same_steps_as_the_last_release_also_in_mixed_jobs(tmp_path):
    trainings = [
        *product(["lightning"], [{}, STREAM, VALIDATES, {"val_check_interval": 1}, {"notice_every": 2}]),
        *product(["transformers"], [{}, STREAM, EVALUATES, {"eval_strategy": "epoch"}, {"notice_every": 2}]),
        ("transformers", KEEPS_BEST_EPOCH),
    ]
    even_scenes = [
        (trainer, [length, length], notice_in, settings)
        for (trainer, settings), length, notice_in in product(trainings, [3, 4], [None, 2, 3, 4])
    ]
    compared = even_scenes + SCENES

    def play_with(*releases: str) -> list[tuple[dict[str, Any], ...]]:
        scenes = [(*scene[:3], {**scene[3], "releases": releases}) for scene in compared]
        return play(scenes, tmp_path / "-".join(releases))

    expected = play_with("0.1.27", "0.1.27")
    assert play_with("0.1.27", "today") == expected
    assert play_with("today", "0.1.27") == expected

    for scene, today, before in zip(compared, play_with("today", "today"), expected, strict=True):
        if scene != VALIDATES_UNFORESEEN:  # today's save waits for that validation
            assert list(today) == [{**seen, "confirms": mock.ANY} for seen in before], scene
