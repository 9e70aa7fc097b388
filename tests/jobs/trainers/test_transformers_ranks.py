"""Under Transformers, a job keeps its global batch when its workers change, and its ranks agree under FSDP."""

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
    pytest.mark.timeout(900),
    pytest.mark.xdist_group("transformers-ranks"),
    pytest.mark.skipif(TRAINERS.name == "trainers-oldest", reason="on CPUs, Transformers 4 resumes only on one rank"),
]

ROOT = Path(__file__).parents[3]
SAMPLES = list(range(48))


def on(ranks: int, kill: int | None = None, **more: object) -> dict:
    """Describe one start. Each worker asks for 2 samples in a step, and each step is saved."""
    return {"ranks": ranks, "kill": kill, **more}


FOURS = {"per_device_train_batch_size": 4}
ONES = {"per_device_train_batch_size": 1}
RESTORES = {"restore_callback_states_from_checkpoint": True}

# All these trainings have a global batch of 4.
KEPT = {
    "it grows, and restarts at that size": [on(1, 4, **FOURS), on(2, 8, **FOURS), on(2, **FOURS)],
    "it shrinks, restarts, and grows again": [on(2, 3), on(1, 6, **RESTORES), on(1, 9), on(2)],
    "the script keeps the batch itself": [on(1, 4, gradient_accumulation_steps=2), on(2)],
    "the checkpoint is of 0.1.27": [on(1, 4, **FOURS), on(2, finds_old_entry=True, **FOURS)],
}
# The global batch of the last start.
CHANGED = {
    "a node is added for a larger batch": ([on(1, 4, max_steps=6), on(2, max_steps=6)], 4),
    "the user halves the batch": ([on(1, 4, **FOURS), on(1)], 2),
    "the user halves a batch that was kept": ([on(2, 3), on(1, 6), on(1, **ONES)], 1),
    "a subclass has its own loader": ([on(2, 4, own_loader=True), on(1, own_loader=True)], 2),
    "each batch would have one sample": ([on(3, 4), on(2)], 4),
    "a node returns after one step": ([on(3, 8, **ONES), on(2, 9, **ONES), on(3, **ONES)], 3),
    "a node joins after one step": ([on(1, 1, **ONES), on(2, **ONES)], 2),
}
REFUSED = {"three workers cannot share the batch": [on(2, 6), on(3), on(2)]}

SHARDS = {"shards": "SHARDED_STATE_DICT", "max_steps": 4}
BEST = SHARDS | {"eval_strategy": "steps", "eval_steps": 1, "load_best_model_at_end": True}
LORAS = {
    "plain LoRA": SHARDS | {"lora": {}},
    "LoRA with biases": SHARDS | {"lora": {"bias": "all"}},
    "LoRA with modules_to_save": SHARDS | {"lora": {"modules_to_save": ["lm_head"]}},
    "statistics beside LoRA": SHARDS | {"lora": {}, "beside": "statistics"},
    "a layer beside LoRA, in whole files": SHARDS | {"lora": {}, "beside": "norms", "shards": "FULL_STATE_DICT"},
}

IN_CI = KEPT | REFUSED | {"undisturbed": [on(2)], "the best model": [on(2, **BEST)]}
BEFORE_RELEASE = (
    {name: starts for name, (starts, _) in CHANGED.items()}
    | {name: [on(2, 2, **settings), on(2, **settings)] for name, settings in LORAS.items()}
    | {f"{name}, undisturbed": [on(2, **settings)] for name, settings in LORAS.items()}
    | {"a layer beside LoRA": [on(2, lora={}, beside="norms", **SHARDS)]}
)


def play(folder: Path, scenes: dict) -> dict[str, Any]:
    """Return what each rank has seen, for each start of each scene."""
    command = [sys.executable, Path(__file__).with_name("transformers_ranks.py"), json.dumps(scenes)]
    path = f"{python_path(TRAINERS)}:{ROOT}"
    variables = {**os.environ, "PYTHONPATH": path, "OMP_NUM_THREADS": "1", "GLOO_SOCKET_IFNAME": "lo"}
    ended = subprocess.run(command, env=variables, cwd=folder, capture_output=True, text=True, check=False)
    assert ended.returncode == 0, ended.stderr[-3000:]
    return json.loads((folder / "answer.json").read_text())


@pytest.fixture(scope="module")
def results(tmp_path_factory: pytest.TempPathFactory) -> dict[str, Any]:
    return play(tmp_path_factory.mktemp("ranks"), IN_CI)


@pytest.fixture(scope="module")
def further_results(tmp_path_factory: pytest.TempPathFactory) -> dict[str, Any]:
    return play(tmp_path_factory.mktemp("ranks"), BEFORE_RELEASE)


def list_batches(*starts: list[dict]) -> list[list[int]]:
    """Return the samples of each step, over all ranks."""
    return [
        sorted(sample for rank in ranks for sample in rank["samples"][step])
        for ranks in starts
        for step in ranks[0]["samples"]
    ]


def list_errors(*starts: list[dict]) -> list[str]:
    return [rank["error"] for ranks in starts for rank in ranks if rank["error"]]


@pytest.mark.parametrize("scene", KEPT)
def test_a_job_on_other_workers_trains_as_an_undisturbed_job(results: dict[str, Any], scene: str):
    starts = results[scene]
    [calm] = results["undisturbed"]

    assert list_errors(*starts) == []
    assert list_batches(*starts) == list_batches(calm)
    assert starts[-1][0]["weights"] == pytest.approx(calm[0]["weights"], rel=1e-4)
    assert not [text for ranks in starts for text in ranks[0]["warnings"] if "changes the training" in text]


def test_only_a_start_that_changes_the_arguments_says_so(results: dict[str, Any]):
    [said] = results["it grows, and restarts at that size"][1][0]["warnings"]

    assert "global batch of 4 samples" in said
    assert "per_device_train_batch_size=2 and gradient_accumulation_steps=1" in said
    assert results["the script keeps the batch itself"][1][0]["warnings"] == []


def test_a_growth_that_would_omit_samples_is_refused_and_its_remedy_works(results: dict[str, Any]):
    first, grown, last = results["three workers cannot share the batch"]

    assert len(list_errors(grown)) == 3
    for error in list_errors(grown):
        assert error.startswith("TrainingRefused")
        assert "would leave out about 12 samples" in error
        assert "earlier number of workers" in error
    assert list_batches(grown) == []
    assert sorted(sample for batch in list_batches(first, last) for sample in batch) == SAMPLES


@pytest.mark.before_release
@pytest.mark.parametrize("scene", CHANGED)
def test_a_batch_that_must_not_be_kept_is_neither_changed_nor_refused(further_results: dict[str, Any], scene: str):
    starts = further_results[scene]

    assert list_errors(*starts) == []
    assert {len(batch) for batch in list_batches(starts[-1])} == {CHANGED[scene][1]}


def test_with_shards_all_ranks_know_the_folder_of_the_best_step(results: dict[str, Any]):
    [ranks] = results["the best model"]

    assert list_errors(ranks) == []
    assert ranks[0]["best"] == ranks[1]["best"]
    assert [folder for _, folder in ranks[0]["best"]] == [f"run/checkpoint-{step}" for step, _ in ranks[0]["best"]]


@pytest.mark.before_release
def test_shards_that_would_lack_a_trained_layer_are_refused_before_the_first_step(further_results: dict[str, Any]):
    [ranks] = further_results["a layer beside LoRA"]

    assert list_batches(ranks) == []
    assert len(list_errors(ranks)) == 2
    assert "norm.weight" in ranks[0]["error"]
    assert "modules_to_save" in ranks[0]["error"]


@pytest.mark.before_release
@pytest.mark.parametrize("scene", LORAS)
def test_an_adapter_under_fsdp_resumes_if_its_checkpoints_lack_nothing(further_results: dict[str, Any], scene: str):
    starts = further_results[scene]
    [calm] = further_results[f"{scene}, undisturbed"]

    assert list_errors(*starts, calm) == []
    assert list(starts[1][0]["samples"]) == ["3", "4"]
    assert starts[1][0]["weights"] == calm[0]["weights"]
