"""A save at a notice changes nothing, except for the limits that ``docs/trainers.md`` names for each trainer."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest

from tests.compat.stored.samples import extract_checkpoints
from tests.jobs.launcher import TRAINERS, python_path

pytestmark = [
    pytest.mark.needs_torch,
    pytest.mark.needs_trainers,
    pytest.mark.slow,
    pytest.mark.timeout(1800),  # one process plays all scenes, beside the jobs of other tests
    pytest.mark.xdist_group("phases"),
]

EACH_PHASE = [
    "step 3",
    "step 4",
    "accumulation 5",
    "step 6",
    "evaluation 6",
    "save 6",
    "epoch end 6",
    "step 8",
    "step 9",
]
AROUND_AN_EVALUATION = ["step 5", "step 6", "evaluation 6"]
BEFORE_THE_STOP = ["step 8", "evaluation 8", "step 9"]
BY_STEPS = {"eval_strategy": "steps", "save_strategy": "steps", "eval_steps": 2, "save_steps": 2}
SELDOM = {"val_check_interval": 4, "check_val_every_n_epoch": None, "max_steps": 12}

# Each scene has the settings of phases.py, and the moments of the notice. Each moment is a training of its own.
RESTARTS = {
    "transformers by epochs": ({}, EACH_PHASE),
    "transformers by steps": (BY_STEPS, [*EACH_PHASE, "evaluation 4"]),
    "transformers saves the best": ({"save_strategy": "best"}, ["step 6", "evaluation 6", "evaluation 9"]),
    "transformers saves seldom": ({**BY_STEPS, "save_steps": 4}, ["step 6", "evaluation 6", "evaluation 10"]),
    "transformers stops early": ({**BY_STEPS, "patience": 2}, BEFORE_THE_STOP),
    "transformers keeps its patience": (
        {**BY_STEPS, "patience": 2, "restore_callback_states_from_checkpoint": False},
        ["step 9"],
    ),
    "transformers evaluates at its first start": ({"eval_on_start": True}, ["step 4"]),
    "transformers saves by steps and evaluates by epochs": (
        {"save_strategy": "steps", "save_steps": 3, "load_best_model_at_end": False},
        ["step 5", "step 6", "evaluation 6", "save 6"],
    ),
    "transformers with two datasets": ({**BY_STEPS, "datasets": True}, ["evaluation 8", "second evaluation 8"]),
    "transformers with an average": ({"ema": True, "load_best_model_at_end": False}, AROUND_AN_EVALUATION),
    "transformers runs out of time": ({"short": True}, ["step 6", "evaluation 6"]),
    "lightning by epochs": ({}, [*EACH_PHASE, "second evaluation 6"]),
    "lightning by steps": ({"val_check_interval": 4}, ["step 4", "step 5", "evaluation 5", "save 5", "step 6"]),
    "lightning validates after each step": ({"val_check_interval": 2}, ["step 4"]),
    "lightning by the steps of all epochs": (SELDOM, ["step 2", "step 4", "evaluation 4", "step 6", "step 7"]),
    "lightning validates in an accumulation": ({"val_check_interval": 3}, ["evaluation 4", "accumulation 8"]),
    "lightning stops early": ({"patience": 1}, ["step 6", "step 7", "step 8"]),
    "lightning watches the training": ({"monitor": "of_epoch"}, ["step 3", "evaluation 6", "step 9"]),
    "lightning never validates": ({"monitor": "of_epoch", "limit_val_batches": 0}, ["step 6", "step 8"]),
    "lightning with an average": ({"ema": "swaps"}, [*AROUND_AN_EVALUATION, "second evaluation 6"]),
    "lightning with a plateau schedule": ({"plateau": True}, ["step 8"]),
    "lightning with an average in the module": ({"ema": "in the module"}, ["step 4"]),
    "lightning runs out of time": ({"short": True}, ["step 6", "evaluation 6"]),
}
FINISHES = {
    "transformers at its end": ({}, ["step 12", "evaluation 12"]),
    "transformers at its stop": ({**BY_STEPS, "patience": 2}, ["step 10", "evaluation 10"]),
    "transformers stops after an epoch": ({"patience": 1}, ["step 9", "evaluation 9"]),
    "transformers ends within an epoch": ({"max_steps": 5}, ["step 5", "evaluation 5"]),
    "lightning at its end": ({}, ["step 12", "evaluation 12"]),
    "lightning stops after an epoch": ({"patience": 1}, ["step 9", "evaluation 9"]),
    "lightning ends within an epoch": ({"val_check_interval": 2, "max_steps": 5}, ["step 5", "evaluation 5"]),
}
"""No step follows the notice, so the script goes on to its end."""

REFUSES = {
    "transformers refuses": ({"refuses": 6}, AROUND_AN_EVALUATION),
    "lightning refuses": ({"refuses": 6}, AROUND_AN_EVALUATION),
}
LIMITS = {}
"""These also have what then differs. The trainer's own checkpoints have the same flaws."""

STREAM = {**BY_STEPS, "stream": True, "max_steps": 8}
WARNS = {
    "transformers in the first pass over a stream": (STREAM, ["step 2"], None),
    "transformers in the second pass over a stream": (STREAM, ["step 4"], "a dataset without a length"),
    "transformers at the end of a stream": (STREAM, ["step 3"], "a dataset without a length"),
    "transformers is old": ({"flaw": "rounds down"}, ["step 4"], None),
    "transformers is old, and has a short last step": (
        {"flaw": "rounds down", "gradient_accumulation_steps": 4},
        ["step 1"],
        "Use 4.52 or later",
    ),
    "transformers forgets the first epoch": ({"flaw": "forgets the epoch"}, ["step 2"], None),
    "transformers forgets a later epoch": ({"flaw": "forgets the epoch"}, ["step 4", "step 5"], "order of epoch 0"),
    "transformers saves only the model": (
        {"save_only_model": True, "load_best_model_at_end": False},
        ["step 4"],
        "save_only_model=True",
    ),
}
"""These also have the words of their one warning."""

OLD = {"lightning is old": ({"flaw": "old version"}, [])}

COUNTED = ["transformers by epochs", "transformers with two datasets", "lightning by steps"]


def play(scenes: dict[str, tuple], folder: Path, counted: list[str]) -> dict[str, Any]:
    question = json.dumps([{name: scene[:2] for name, scene in scenes.items()}, counted])
    command = [sys.executable, Path(__file__).with_name("phases.py"), question, folder / "answer.json"]
    variables = {**os.environ, "PYTHONPATH": python_path(TRAINERS), "OMP_NUM_THREADS": "1", "GLOO_SOCKET_IFNAME": "lo"}
    ended = subprocess.run(command, env=variables, cwd=folder, capture_output=True, text=True, check=False)
    assert ended.returncode == 0, ended.stderr[-3000:]
    return json.loads((folder / "answer.json").read_text())


@pytest.fixture(scope="module")
def results(tmp_path_factory: pytest.TempPathFactory) -> dict[str, Any]:
    return play(RESTARTS | FINISHES | REFUSES | LIMITS | WARNS | OLD, tmp_path_factory.mktemp("phases"), COUNTED)


def each_moment(scenes: dict[str, tuple]) -> pytest.MarkDecorator:
    return pytest.mark.parametrize(("scene", "moment"), [(name, at) for name in scenes for at in scenes[name][1]])


@each_moment(RESTARTS | FINISHES)
def test_training_interrupted_by_a_notice_ends_like_an_uninterrupted_one(
    results: dict[str, Any], scene: str, moment: str
):
    undisturbed = results[scene]["never"]["end"]
    assert "error" not in undisturbed
    result = results[scene][moment]
    assert (result["end"], result["restarts"], result["warnings"]) == (undisturbed, int(scene in RESTARTS), [])


@pytest.mark.parametrize("moment", ["step 4", "evaluation 4"])
def test_transformers_saves_right_after_an_evaluation_and_makes_no_further_step(results: dict[str, Any], moment: str):
    assert results["transformers by steps"][moment]["saved_after"] == "step 4"


@each_moment(REFUSES)
def test_the_error_of_a_hook_ends_the_training(results: dict[str, Any], scene: str, moment: str):
    assert results[scene][moment]["end"] == {"error": "ValueError('the model has diverged')"}


@each_moment(LIMITS)
def test_documented_resume_limitations_of_the_trainers_still_exist(results: dict[str, Any], scene: str, moment: str):
    """If this fails with a new version of a trainer, the manual can lose a sentence."""
    what = LIMITS[scene][2]
    assert results[scene][moment]["restarts"] == 1
    assert results[scene][moment]["end"][what] != results[scene]["never"]["end"][what]


@each_moment(WARNS)
def test_the_callback_warns_once_of_what_the_trainer_gets_wrong(results: dict[str, Any], scene: str, moment: str):
    words, result = WARNS[scene][2], results[scene][moment]
    assert (result["restarts"], "error" in result["end"]) == (1, False)
    assert [words in warning for warning in result["warnings"]] == ([True] if words else [])


def test_an_old_lightning_gets_a_warning_and_trains(results: dict[str, Any]):
    result = results["lightning is old"]["never"]
    assert result["end"] == results["lightning by epochs"]["never"]["end"]
    assert ["needs Lightning 2.5 or later" in warning for warning in result["warnings"]] == [True]


@pytest.mark.parametrize("scene", COUNTED)
def test_a_step_of_several_batches_costs_at_most_two_all_reduces(results: dict[str, Any], scene: str):
    count = results[scene]["count"]
    between_epochs = count["epochs"] - 1 if scene.startswith("transformers") else 0  # it checks again there
    assert count["steps"] < count["all_reduces"] - between_epochs <= 2 * count["steps"]


@pytest.mark.parametrize(("trainer", "last_step"), [("lightning", "step 9"), ("transformers", "step 10")])
def test_uninterrupted_training_stops_early_and_keeps_the_best_checkpoint(
    results: dict[str, Any], trainer: str, last_step: str
):
    end = results[f"{trainer} stops early"]["never"]["end"]
    assert (end["best"], end["batches"][-1]) == ("checkpoint-6", last_step)


@pytest.mark.before_release
def test_checkpoint_of_0_1_15_resumes_and_warns_of_a_skipped_evaluation(tmp_path: Path):
    extract_checkpoints("0.1.15", tmp_path)
    scenes = {
        "transformers by epochs": ({}, ["step 4", "step 6", "evaluation 6"]),
        "transformers by steps": (BY_STEPS, ["step 5", "step 4", "evaluation 4"]),
        "lightning by epochs": ({}, ["step 4", "step 6", "evaluation 6", "second evaluation 6"]),
        "lightning by steps": ({"val_check_interval": 4}, ["step 4", "step 5", "evaluation 5"]),
    }

    for scene, (settings, moments) in scenes.items():
        scenes[scene] = {**settings, "stored": str(tmp_path / "notices" / scene)}, moments

    for scene, by_moment in play(scenes, tmp_path, []).items():
        undisturbed = by_moment.pop("never")["end"]
        for number, result in enumerate(by_moment.values()):
            owed = int(number > 0)  # the first moment of each scene has no evaluation
            assert result["end"].get("batches") == undisturbed["batches"], (scene, result)
            assert len(result["end"]["evaluations"]) == len(undisturbed["evaluations"]) - owed, (scene, result)
            assert ["is left out" in warning for warning in result["warnings"]] == [True] * owed, (scene, result)
