"""What the callbacks say of a resume is what real trainers then do to the data."""

from __future__ import annotations

import json
import os
import re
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
    pytest.mark.timeout(1800),
    pytest.mark.xdist_group("resumes"),
]

# The trainer, the step of the checkpoint, the first job, and what differs in the second. An epoch has 12 steps of 4.
RIGHT = {
    "lightning after an epoch": ("lightning", 12, {"saves": "epochs"}, {}),
    "lightning within an epoch": ("lightning", 4, {}, {}),
    "lightning late in the second epoch": ("lightning", 21, {}, {}),
    "lightning after a validation within an epoch": ("lightning", 6, {"saves": "validations"}, {}),
    "lightning with an old checkpoint": ("lightning", 4, {"callback": False}, {"callback": True}),
    "lightning after the last batch": ("lightning", 12, {}, {}),
    "lightning after a short last batch": ("lightning", 12, {"samples": 46}, {}),
    "lightning after the last validation": ("lightning", 12, {"saves": "validations"}, {}),
    "lightning after the end": ("lightning", 24, {"saves": "epochs"}, {"batch": 8}),
    "lightning with smaller parts": ("lightning", 12, {"saves": "epochs"}, {"batch": 2, "parts": 2}),
    "lightning with a schedule of batches": ("lightning", 12, {"saves": "epochs", "schedule": 2}, {}),
    "lightning saved without the callback": ("lightning", 12, {"callback": False}, {"callback": True}),
    "lightning resumed without the callback": ("lightning", 12, {}, {"callback": False}),
    "transformers within an epoch": ("transformers", 16, {"samples": 46}, {}),
    "transformers after the end": ("transformers", 24, {}, {"batch": 8}),
    "transformers with smaller parts": ("transformers", 16, {"samples": 46}, {"batch": 2, "parts": 2}),
    "transformers that drops samples": ("transformers", 16, {"samples": 46, "dataloader_drop_last": True}, {}),
    "transformers on a stream": ("transformers", 4, {"stream": True, "max_steps": 8}, {}),
    "transformers saved without the callback": ("transformers", 16, {"callback": False}, {"callback": True}),
    "transformers resumed without the callback": (
        "transformers",
        16,
        {"restore_callback_states_from_checkpoint": True},
        {"callback": False},
    ),
}
SPOILT = {
    "lightning shrinks": ("lightning", 6, {}, {"batch": 3}),
    "lightning shrinks after the last batch": ("lightning", 12, {}, {"batch": 3}),
    "lightning grows": ("lightning", 4, {}, {"batch": 6}),
    "lightning grows beyond its count": ("lightning", 8, {}, {"batch": 8}),
    "lightning grows to its count": ("lightning", 18, {"saves": "validations"}, {"batch": 8}),
    "lightning grows after an epoch": ("lightning", 12, {"saves": "epochs"}, {"batch": 8}),
    "transformers shrinks": ("transformers", 6, {}, {"batch": 3}),
    "transformers shrinks after the end": ("transformers", 24, {}, {"batch": 3}),
    "transformers grows early": ("transformers", 2, {"restore_callback_states_from_checkpoint": True}, {"batch": 6}),
    "transformers skips nothing": ("transformers", 16, {"ignore_data_skip": True}, {}),
    "transformers with an old checkpoint": ("transformers", 4, {"callback": False}, {"callback": True, "batch": 6}),
    "transformers grows on a stream": ("transformers", 4, {"stream": True, "max_steps": 8}, {"batch": 6}),
}
REFUSED = {
    "transformers grows": ("transformers", 4, {"restore_callback_states_from_checkpoint": True}, {"batch": 6}),
    "transformers ends at once": ("transformers", 16, {}, {"batch": 6}),
    "transformers is beyond its end": ("transformers", 16, {}, {"batch": 8}),
}
DROPS = {"drops": ("transformers", 16, {"samples": 46, "dataloader_drop_last": True}, {"batch": 2, "parts": 2})}
"""The global batch stays, but an epoch gets one more step."""


@pytest.fixture(scope="module")
def results(tmp_path_factory: pytest.TempPathFactory) -> dict[str, Any]:
    answer = tmp_path_factory.mktemp("resumes") / "answer.json"
    scenes = RIGHT | SPOILT | REFUSED | DROPS
    command = [sys.executable, Path(__file__).with_name("resumes.py"), json.dumps(scenes), answer]
    variables = {**os.environ, "PYTHONPATH": python_path(TRAINERS), "OMP_NUM_THREADS": "1"}
    ended = subprocess.run(command, env=variables, cwd=answer.parent, capture_output=True, text=True, check=False)
    assert ended.returncode == 0, ended.stderr[-3000:]
    return json.loads(answer.read_text())


@pytest.mark.before_release
@pytest.mark.parametrize("name", RIGHT)
def test_correct_resume_gets_no_warning(results: dict[str, Any], name: str):
    assert results[name] == {"repeated": 0, "left_out": 0, "said": []}


@pytest.mark.before_release
@pytest.mark.parametrize("name", SPOILT)
def test_resume_warning_has_the_true_counts_of_repeated_and_skipped_samples(results: dict[str, Any], name: str):
    _, step, before, changes = SPOILT[name]
    (said,) = results[name]["said"]
    assert f"after step {step} " in said
    assert "docs/trainers.md" in said
    is_known = "batch" in changes and before.get("callback", True)
    assert (f"was 4 samples, and is {changes.get('batch')} now" in said) == is_known
    for words, kind in (("repeats", "repeated"), ("leaves out", "left_out")):
        assert sum(map(int, re.findall(rf"{words} about (\d+)", said))) == results[name][kind], said


@pytest.mark.before_release
@pytest.mark.parametrize("name", REFUSED)
def test_a_refusal_has_the_count_of_samples_that_the_trainer_alone_skips(results: dict[str, Any], name: str):
    assert f"would leave out about {results[name]['left_out']} samples" in results[name]["refusal"]


@pytest.mark.before_release
def test_an_epoch_with_another_number_of_steps_is_warned_of(results: dict[str, Any]):
    (said,) = results["drops"]["said"]
    assert int(re.search(r"repeats about (\d+)", said)[1]) == pytest.approx(results["drops"]["repeated"], abs=2)
