"""Resumes of Lightning that the sweep does not draw: further loaders and hooks, changed scripts, old checkpoints."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from pathlib import Path

import pytest

from tests.jobs.launcher import TRAINERS, python_path

pytestmark = [
    pytest.mark.needs_torch,
    pytest.mark.needs_trainers,
    pytest.mark.slow,
    pytest.mark.timeout(600),
    pytest.mark.xdist_group("lightning scenes"),
]

WITHIN_A_STEP = {"accumulate_grad_batches": 3, "val_check_interval": 2}
EXACT = {
    **{f"{name} loader": {"loader": name} for name in ["shuffled", "weighted", "subset", "ready batches", "two"]},
    **{f"{name} loader": {"loader": name} for name in ["stateful stream", "lazy", "counting"]},
    "lazy loader with a limit": {"loader": "lazy", "trainer": {"limit_train_batches": 5}},
    "loaders are reloaded": {"trainer": {"reload_dataloaders_every_n_epochs": 1}},
    "loaders share a generator": {"shares_generator": True, "trainer": {"val_check_interval": 2}},
    "loader starts before the load": {"loader": "with a process", "counts_steps": True},
    "validation keeps its process": {"validates_in_process": True},
    "validation within a step": {"trainer": WITHIN_A_STEP},
    "two validations within a step": {"trainer": {"accumulate_grad_batches": 3, "val_check_interval": 1}},
    "validation within a step of a stream": {"loader": "stateful stream", "trainer": WITHIN_A_STEP},
    "backbone is unfrozen": {"unfreezes": True},
}
KILLS = [(3,), (6,), (5, 8), (11, 13)]
"""The batches, over all epochs, in which one job is killed."""

STOPS = {"stop": {"patience": 1}, "improves_by": -1, "save_steps": None}
"""It stops after the second epoch, at step 12."""
STOPS_AT_THRESHOLD = {"stop": {"stopping_threshold": 0.0}, "save_steps": None}
STEPS_AFTER_A_STOP = {
    "same script": (STOPS, STOPS, 12),
    "more epochs": (STOPS, STOPS | {"trainer": {"max_epochs": 9}}, 12),
    "a save after fit": (STOPS | {"saves_after_fit": True}, STOPS, 12),
    "threshold in the first epoch": (STOPS_AT_THRESHOLD, STOPS_AT_THRESHOLD, 6),
    "more patience": (STOPS, STOPS | {"stop": {"patience": 3}, "trainer": {"max_epochs": 9}}, 24),
    "no rule": (STOPS, {"improves_by": -1, "save_steps": None}, 18),
}


def start(scene, kill=None, *, has_callback=True):
    return scene, kill, has_callback


PLAYS = {
    **{name: [start(scene)] for name, scene in EXACT.items()},
    **{f"{name} alone": [start(scene, has_callback=False)] for name, scene in EXACT.items()},
    **{
        f"{name} {kills}": [start(scene, kill) for kill in (*kills, None)]
        for name, scene in EXACT.items()
        for kills in KILLS
    },
    **{name: [start(first), start(second)] for name, (first, second, _) in STEPS_AFTER_A_STOP.items()},
    "stop without our entry": [start(STOPS, has_callback=False), start(STOPS)],
    "backbone without our entry": [start({"unfreezes": True}, 13, has_callback=False), start({"unfreezes": True})],
    "backbone alone": [start({"unfreezes": True}, kill, has_callback=False) for kill in (13, None)],
    "more steps": [start({"trainer": {"max_steps": 8}}), start({"trainer": {"max_steps": 18}})],
    "another seed": [start({}, 9), start({"seed": 1})],
    "missing name": [start({"lacks_name": True}, 9), start({"lacks_name": True})],
    "missing name alone": [start({}, kill, has_callback=False) for kill in (9, None)],
    "no store": [start({"world_size": 8}, 9), start({"world_size": 8})],
    "pickled callbacks": [start({"pickles_callbacks": True})],
}


@pytest.fixture(scope="module")
def results(tmp_path_factory):
    folder = tmp_path_factory.mktemp("scenes")
    (folder / "plays.json").write_text(json.dumps(PLAYS))

    command = [sys.executable, Path(__file__).with_name("lightning_scenes.py"), "plays.json", "results.json"]
    path = os.pathsep.join([python_path(TRAINERS), str(Path(__file__).parents[3])])
    variables = {**os.environ, "PYTHONPATH": path, "OMP_NUM_THREADS": "1"}
    ended = subprocess.run(command, env=variables, cwd=folder, capture_output=True, text=True, check=False)
    assert ended.returncode == 0, ended.stderr[-3000:]
    return json.loads((folder / "results.json").read_text())


@pytest.mark.parametrize("kills", KILLS, ids=str)
@pytest.mark.parametrize("name", EXACT)
def test_killed_training_ends_with_the_undisturbed_bits_and_no_warning(results, name, kills):
    """This also fails if Lightning has moved a private name, because the callback then warns."""
    assert results[f"{name} {kills}"] == {"end": results[name]["end"], "said": []}


@pytest.mark.parametrize("name", EXACT)
def test_callback_does_not_change_an_undisturbed_training(results, name):
    assert results[name]["end"] == results[f"{name} alone"]["end"]


@pytest.mark.parametrize("name", STEPS_AFTER_A_STOP)
def test_early_stop_holds_until_its_rule_changes(results, name):
    first, second, step = STEPS_AFTER_A_STOP[name]
    holds = first["stop"] == second.get("stop")
    assert results[name]["end"]["step"] == step
    assert ["has stopped early" in line for line in results[name]["said"]] == [True] * holds


def test_early_stop_holds_in_a_checkpoint_without_our_entry(results):
    assert results["stop without our entry"]["end"] == results["same script"]["end"]


def test_backbone_stays_unfrozen_in_a_checkpoint_without_our_entry(results):
    assert results["backbone without our entry"]["end"]["last"] != results["backbone alone"]["end"]["last"]


def test_finished_training_continues_its_epoch_if_it_gets_more_steps(results):
    assert results["more steps"]["end"]["last"] == results["shuffled loader"]["end"]["last"]


def test_another_seed_gives_other_random_numbers_after_a_resume(results):
    assert results["another seed"]["end"]["last"] != results["shuffled loader"]["end"]["last"]


def test_job_goes_on_as_under_lightning_alone_if_a_private_name_is_missing(results):
    assert results["missing name"]["end"] == results["missing name alone"]["end"]
    assert sum("has no _FitLoop._renamed" in line for line in results["missing name"]["said"]) == 2  # once in a start


def test_ranks_without_a_store_save_and_resume_as_on_tpus(results):
    assert results["no store"]["end"]["step"] == 18


def test_callbacks_among_the_hyperparameters_can_be_saved(results):
    assert results["pickled callbacks"]["end"] == results["shuffled loader"]["end"]
