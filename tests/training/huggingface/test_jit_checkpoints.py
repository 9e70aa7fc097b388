"""With Transformers' ``enable_jit_checkpoint``, our callback saves at a notice, and the trainer at other SIGTERMs."""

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
    pytest.mark.xdist_group("jit"),
]

CALLBACK_SAVES = ["on_save", "waits", "checkpoint-2"]
TRAINER_SAVES = ["returns after step 2", "checkpoint-1"]

# The settings of jit_checkpoints.py, and what happens. By default, the signal comes in the second of four steps.
SCENES = {
    "a notice": ({}, CALLBACK_SAVES),
    "a notice before the training": ({"at": "start"}, ["on_save", "waits", "checkpoint-1"]),
    "a notice after the training": ({"at": "end"}, ["returns after step 4"]),
    "the callback is added late": ({"added_late": True}, CALLBACK_SAVES),
    "the script has its own handler": ({"own_handler": True}, ["own handler", *CALLBACK_SAVES]),
    "the callback ignores notices": ({"notice_every": 0}, TRAINER_SAVES),
    "the callback checks rarely": ({"notice_every": 50}, TRAINER_SAVES),
    "only the worker gets the signal": ({"meaning": "MAY_BE_NOTICE"}, TRAINER_SAVES),
    "the job has no leave_notice": ({"meaning": "ENDS"}, TRAINER_SAVES),
}


@pytest.fixture(scope="module")
def results(tmp_path_factory: pytest.TempPathFactory) -> dict[str, list[str]]:
    folder = tmp_path_factory.mktemp("jit")
    settings = {name: scene[0] for name, scene in SCENES.items()}
    command = [sys.executable, Path(__file__).with_name("jit_checkpoints.py"), json.dumps(settings)]
    variables = {**os.environ, "PYTHONPATH": python_path(TRAINERS), "OMP_NUM_THREADS": "1"}
    subprocess.run(command, env=variables, cwd=folder, check=True)
    return {name: (folder / f"{name}.txt").read_text().splitlines() for name in SCENES}


@pytest.mark.before_release
@pytest.mark.parametrize("scene", SCENES)
def test_callback_saves_at_a_notice_and_the_trainer_at_other_sigterms(results: dict[str, list[str]], scene: str):
    assert results[scene] == SCENES[scene][1]
