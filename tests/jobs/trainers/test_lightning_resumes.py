"""Resumes of Lightning that the sweep does not draw: further loaders and hooks, changed scripts, old checkpoints."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from pathlib import Path

import pytest

from tests.jobs.launcher import TRAINERS, python_path
from tests.tiers import before_release, selected_values

pytestmark = [
    pytest.mark.needs_torch,
    pytest.mark.needs_trainers,
    pytest.mark.slow,
    pytest.mark.timeout(1800),  # one process plays all scenes, beside the jobs of other tests
    pytest.mark.xdist_group("lightning scenes"),
]

IS_OLDEST = TRAINERS.name == "trainers-oldest"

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
    "own sampler, and a hook that looks at batches": {"loader": "own sampler", "looks_at_batches": True},
    "sampler that follows the step": {"follows_step": True},
}
KILLS = [(3,), (6,), (5, 8), (11, 13)]
"""The batches, over all epochs, in which one job is killed."""
KILLS_IN_CI = KILLS if IS_OLDEST else [(6,), (5, 8)]
"""At the start of an epoch, at its end, and within it. The other kills wait for a release."""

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

SWA = {"average": "swa"}
"""With the BatchNorm of the module, it adds a fourth epoch."""
AVERAGED = SWA if IS_OLDEST else {"average": "ema"}  # Lightning 2.5 has no EMA
RESTARTS = {
    "callbacks among the hyperparameters": ({"pickles_callbacks": True, "stop": {}}, (9,)),
    "a loader among the hyperparameters": ({"pickles_loader": True}, (9,)),
    "a stream twice in one epoch": ({"loader": "stream without a state"}, (3, 5)),
    "a stream in a process twice in one epoch": ({"loader": "stream without a state, in a process"}, (3, 5)),
    "an eager sampler": ({"loader": "eager sampler"}, (3, 9, 11)),
    "an eager sampler, and a process": ({"loader": "eager sampler, and a process"}, (3, 9)),
    "an eager sampler, and a kept process": ({"loader": "eager sampler, and a kept process"}, (3, 9)),
    "a lazy sampler below a state": ({"loader": "stateful and weighted"}, (3, 9)),
    "a lazy sampler, and a kept process": ({"loader": "stateful and weighted, with a kept process"}, (3, 9, 11)),
    "a batch sampler reads its sampler": ({"loader": "grouped"}, (3, 9)),
    "state in another type than the weights": ({"optimizer": "precise", "trainer": {"precision": "bf16-true"}}, (9,)),
    "swa within an epoch": (SWA, (9, 11)),
    "swa before its extra epoch": (SWA, (19,)),
    "swa within its extra epoch": (
        SWA | {"trainer": {"val_check_interval": 4, "check_val_every_n_epoch": None}},
        (21,),
    ),
    "swa after fit": (SWA, (None,)),
    "average after fit": (AVERAGED, (None,)),
    "average after fit, within an epoch": (AVERAGED | {"trainer": {"max_steps": 16}}, (None,)),
}
"""Each scene with its kills. None stands for a kill after ``fit()``."""

ENDS = {"reports_end": True}
BACKGROUND = {"saves_in_background": True, "reports_files": True}
DIVIDED = {"divides_samples": True}
LISTED = {"reports_callbacks": True, "stop": {}}


def start(scene, kill=None, *, has_callback=True):
    return scene, kill, has_callback


PLAYS = {
    **{name: [start(scene)] for name, scene in EXACT.items()},
    **{f"{name} alone": [start(scene, has_callback=False)] for name, scene in EXACT.items()},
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
    **{name: [start(scene)] for name, (scene, _) in RESTARTS.items()},
    **{f"{name} again": [start(scene, kill) for kill in (*kills, None)] for name, (scene, kills) in RESTARTS.items()},
    "end without an average": [start(ENDS), start(ENDS)],
    "end before a save": [start(AVERAGED | ENDS | {"saves_after_fit": True}), start(AVERAGED | ENDS)],
    "another type": [start({"optimizer": "adam"}, 9), start({"optimizer": "adam", "trainer": {"precision": "64"}})],
    "background": [start(BACKGROUND)],
    "background with a full disk": [start(BACKGROUND | {"disk_is_full_at": 10})],
    "more ranks": [start(DIVIDED, 3), start(DIVIDED | {"world_size": 2})],
    "listed last": [start(LISTED)],
    "listed first": [start(LISTED | {"lists_ours_first": True})],
}


@pytest.fixture(scope="module")
def results(request, tmp_path_factory):
    killed = {
        f"{name} {kills}": [start(scene, kill) for kill in (*kills, None)]
        for name, scene in EXACT.items()
        for kills in KILLS
        if kills in selected_values(request, "kills")
    }
    folder = tmp_path_factory.mktemp("scenes")
    (folder / "plays.json").write_text(json.dumps(PLAYS | killed))

    command = [sys.executable, Path(__file__).with_name("lightning_scenes.py"), "plays.json", "results.json"]
    path = os.pathsep.join([python_path(TRAINERS), str(Path(__file__).parents[3])])
    variables = {**os.environ, "PYTHONPATH": path, "OMP_NUM_THREADS": "1"}
    ended = subprocess.run(command, env=variables, cwd=folder, capture_output=True, text=True, check=False)
    assert ended.returncode == 0, ended.stderr[-3000:]
    return json.loads((folder / "results.json").read_text())


@pytest.mark.parametrize("kills", [each if each in KILLS_IN_CI else before_release(each) for each in KILLS], ids=str)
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


@pytest.mark.parametrize("name", RESTARTS)
def test_restart_ends_with_the_undisturbed_bits(results, name):
    assert results[f"{name} again"] == {"end": results[name]["end"], "said": []}


@pytest.mark.parametrize("name", ["end without an average", "end before a save"])
def test_finished_training_ends_a_second_time_only_to_get_its_averaged_weights(results, name):
    assert results[name]["said"] == ["the end"]


def test_optimizer_casts_its_state_if_the_script_has_changed_the_type_of_the_weights(results):
    assert results["another type"]["end"]["step"] == 18


@pytest.mark.parametrize(
    ("name", "file"), [("background", "epoch=2-step=18.ckpt"), ("background with a full disk", "epoch=1-step=8.ckpt")]
)
def test_background_saves_leave_exactly_the_last_complete_checkpoint(results, name, file):
    warnings = [line for line in results[name]["said"] if "waits for each save" in line]
    assert results[name]["said"] == [*warnings, "best.ckpt", file]
    assert len(warnings) == IS_OLDEST


def test_more_ranks_train_on_the_rest_of_the_epoch(results):
    """Two of six batches are done. Two ranks need two steps for the others, and three for each further epoch."""
    assert results["more ranks"]["end"]["step"] == 2 + 2 + 3 + 3
    assert ["leaves out" in line for line in results["more ranks"]["said"]] == [False]


def test_callback_takes_the_place_that_it_has_if_it_is_listed_last(results):
    assert results["listed first"] == results["listed last"]
    assert results["listed last"]["said"][-3:] == ["RendezvousCallback", "ModelCheckpoint", "ModelCheckpoint"]
