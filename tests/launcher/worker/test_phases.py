"""A save at a notice changes nothing: not the evaluations, the best model, early stopping or a plateau schedule."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest

from tests.jobs.launcher import TRAINERS, python_path

pytestmark = [
    pytest.mark.needs_torch,
    pytest.mark.needs_trainers,
    pytest.mark.slow,
    pytest.mark.timeout(600),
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
AT_THE_END = ["step 12", "evaluation 12"]
AT_THE_STOP = ["step 8", "evaluation 8", "step 9", "step 10", "evaluation 10"]
BY_STEPS = {"eval_strategy": "steps", "save_strategy": "steps", "eval_steps": 2, "save_steps": 2}
# The settings of phases.py, and the moments of the notice. Each moment is a training of its own.
SCENES = {
    "transformers by epochs": ({}, EACH_PHASE + AT_THE_END),
    "transformers by steps": (BY_STEPS, [*EACH_PHASE, *AT_THE_END, "evaluation 4"]),
    "transformers saves the best": ({"save_strategy": "best"}, ["step 6", "evaluation 6", "evaluation 9"]),
    "transformers stops early": ({**BY_STEPS, "patience": 2}, AT_THE_STOP),
    "transformers stops after an epoch": ({"patience": 1}, ["step 9", "evaluation 9"]),
    "transformers restores callbacks": (
        {**BY_STEPS, "patience": 2, "restore_callback_states_from_checkpoint": True},
        AT_THE_STOP,
    ),
    "transformers with two datasets": ({**BY_STEPS, "patience": 2, "datasets": True}, ["second evaluation 8"]),
    "transformers ends within an epoch": ({"max_steps": 5}, ["step 5", "evaluation 5"]),
    "transformers evaluates at its start": ({"eval_on_start": True}, ["step 4", "step 6"]),
    "lightning by epochs": ({}, [*EACH_PHASE, *AT_THE_END, "second evaluation 6"]),
    "lightning by steps": ({"val_check_interval": 2, "max_steps": 12}, EACH_PHASE + AT_THE_END),
    "lightning validates before the last step": ({"val_check_interval": 4}, ["step 8", "step 9", "step 12"]),
    "lightning validates in an accumulation": ({"val_check_interval": 3}, ["evaluation 4", "accumulation 8"]),
    "lightning stops early": ({"val_check_interval": 2, "patience": 4}, AT_THE_STOP),
    "lightning stops after an epoch": ({"patience": 1}, ["step 9", "evaluation 9"]),
    "lightning ends within an epoch": ({"val_check_interval": 2, "max_steps": 5}, ["step 5", "evaluation 5"]),
    "lightning watches the training": ({"monitor": "of_epoch"}, ["step 3", "evaluation 6", "step 9"]),
    "lightning never validates": ({"monitor": "of_epoch", "limit_val_batches": 0}, ["step 6", "step 8", "step 12"]),
    "lightning runs out of time": ({"monitor": "of_epoch", "limit_val_batches": 0, "is_end_slow": True}, ["step 6"]),
}


@pytest.fixture(scope="module")
def results(tmp_path_factory: pytest.TempPathFactory) -> dict[str, Any]:
    answer = tmp_path_factory.mktemp("phases") / "answer.json"
    command = [sys.executable, Path(__file__).with_name("phases.py"), json.dumps(SCENES), answer]
    variables = {**os.environ, "PYTHONPATH": python_path(TRAINERS), "OMP_NUM_THREADS": "1"}
    ended = subprocess.run(command, env=variables, cwd=answer.parent, capture_output=True, text=True, check=False)
    assert ended.returncode == 0, ended.stderr[-3000:]
    return json.loads(answer.read_text())


@pytest.mark.parametrize(("scene", "moment"), [(name, moment) for name in SCENES for moment in SCENES[name][1]])
def test_the_training_ends_as_without_the_notice(results: dict[str, Any], scene: str, moment: str):
    assert results[scene][moment] == {"end": results[scene]["never"]["end"], "has_saved": True}


@pytest.mark.parametrize("trainer", ["lightning", "transformers"])
def test_the_undisturbed_training_depends_on_its_evaluations(results: dict[str, Any], trainer: str):
    end = results[f"{trainer} stops early"]["never"]["end"]
    assert (end["best"], end["batches"][-1]) == ("checkpoint-6", "step 10")
    assert end["rate"] < 0.1
