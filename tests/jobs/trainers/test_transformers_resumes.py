"""A restart under Transformers keeps every weight, the patience, each evaluation, and the end of the training."""

from __future__ import annotations

import json
import os
import re
import subprocess
import sys
from importlib.metadata import version
from pathlib import Path
from typing import Any

import pytest
from packaging.version import Version

from tests.jobs.launcher import TRAINERS, python_path
from tests.tiers import before_release, selected_values

pytestmark = [
    pytest.mark.needs_torch,
    pytest.mark.needs_trainers,
    pytest.mark.slow,
    pytest.mark.timeout(1800),  # one process plays all scenes, beside the jobs of other tests
    pytest.mark.xdist_group("transformers-resumes"),
]

ROOT = Path(__file__).parents[3]
IS_OLDEST = TRAINERS.name == "trainers-oldest"

BEST = {"load_best_model_at_end": True, "max_steps": 8}
KILLED = [{"kill": 7}, {}]
AFTER_THE_END = [{}, {}]
PATIENT = {"patience": [3], "load_best_model_at_end": True}
"""It stops after step 10, just before the best score of all."""
RESTORES = {"restore_callback_states_from_checkpoint": True}
BY_EPOCHS = {
    "eval_strategy": "epoch",
    "lr_scheduler_type": "reduce_lr_on_plateau",
    "lr_scheduler_kwargs": {"patience": 0},
}

# Each scene has the settings of transformers_resumes.py, and what differs in each start of the script.
WEIGHTS = {
    "renamed layers": (BEST | {"model": "vit", "built": "pretrained"}, KILLED),
    "a subclass": (BEST | {"model": "subclass"}, KILLED),
    "experts": (BEST | {"model": "experts"}, KILLED),
    "experts in shards": (
        BEST | {"model": "experts", "built": "pretrained", "saves": {"max_shard_size": 2000}},
        KILLED,
    ),
    "renamed parts": (BEST | {"model": "llava"}, KILLED),
    "only AtomicCheckpoints": (BEST | {"model": "vit", "ours": "atomic"}, KILLED),
    "only RendezvousCallback": (BEST | {"model": "vit", "ours": "rendezvous"}, KILLED),
    "callbacks that are added late": (BEST | {"model": "experts", "ours": "added late"}, KILLED),
    "a restart that needs no download": (BEST | {"model": "vit"}, [{"kill": 7, "built": "pretrained"}, {}]),
    # The trainer alone is right in these.
    "tied weights": (BEST | {"model": "tied"}, KILLED),
    "a script that loads the checkpoint": (BEST | {"model": "subclass", "built": "from the checkpoint"}, KILLED),
    "a trainer that loads a tensor of its own": (BEST | {"trainer": "OwnLoader"}, KILLED),
}
LLAMA = BEST | {"model": "tied"}
ADAPTERS = {
    "norms beside LoRA": (LLAMA | {"adapter": ["lora", "norms"]}, KILLED),
    "statistics beside LoRA": (LLAMA | {"adapter": ["lora", "statistics"], "ours": "atomic"}, KILLED),
    "other buffers beside LoRA": (LLAMA | {"adapter": ["lora", "spectral norm"], "ours": "rendezvous"}, KILLED),
    "a projector, and late callbacks": (LLAMA | {"adapter": ["lora", "projector"], "ours": "added late"}, KILLED),
    "a layer that is frozen later": (LLAMA | {"adapter": ["lora", "norms"], "callbacks": ["Freezes"]}, KILLED),
    "a layer that SGD trains, and that is frozen later": (
        LLAMA | {"adapter": ["lora", "norms"], "callbacks": ["Freezes"], "optim": "sgd"},
        KILLED,
    ),
    "add_adapter()": (LLAMA | {"adapter": ["added", None]}, KILLED),
    "a compiled adapter": (LLAMA | {"adapter": ["compiled", "norms"]}, KILLED),
    "two adapters": (LLAMA | {"adapter": ["two", None]}, KILLED),
    "the encoder of a prompt": (LLAMA | {"adapter": ["prompt", None]}, KILLED),
}
if not IS_OLDEST:
    WEIGHTS |= ADAPTERS
    WEIGHTS["adapters"] = (BEST | {"model": "vit", "built": "lora"}, KILLED)
    WEIGHTS["the format of the memory"] = (
        BEST | {"model": "experts", "saves": {"save_original_format": False}},
        KILLED,
    )

LOOPS = {
    "a script that loads names of its own": ({"trainer": "OwnNames", "built": "from own names"}, KILLED),
    "a buffer that is no longer saved": ({"extra": "computed"}, [{"kill": 7, "extra": "saved"}, {}]),
    "patience": (PATIENT, [{"kill": 7}, {"kill": 9}, {}]),
    "restored patience": (PATIENT | RESTORES, [{"kill": 7}, {"kill": 9}, {}]),
    "two kinds of patience": (PATIENT | {"patience": [9, 3]}, [{"kill": 9}, {}]),
    "two restored kinds of patience": (PATIENT | RESTORES | {"patience": [9, 3]}, [{"kill": 9}, {}]),
    "a time limit": (PATIENT, [{"stop": 8}, {}]),
    "eval_on_start": (PATIENT | {"eval_on_start": True}, [{"kill": 5}, {"kill": 7}, {}]),
    "evaluations by epochs": (BY_EPOCHS, [{"kill": 4}, {"kill": 9}, {}]),
    "patience by epochs": (BY_EPOCHS | {"patience": [1]}, [{"kill": 5}, {}]),
    "random samples": ({"noise": True}, [{"kill": 3}, {"kill": 5}, {"kill": 7}, {}]),
    "random samples after each step": ({"noise": True, "save_steps": 1}, [{"kill": 1}, {"kill": 2}, {"kill": 3}, {}]),
    "random samples in parts": ({"noise": True, "save_steps": 1, "gradient_accumulation_steps": 2}, KILLED),
    "random samples of torch's loader": ({"noise": True, "trainer": "OwnDataLoader"}, KILLED),
    "persistent workers": (
        {"dataloader_num_workers": 1, "dataloader_persistent_workers": True, "max_steps": 10, "eval_steps": 4},
        [{"kill": 5}, {"kill": 7}, {}],
    ),
}
ADAFACTOR = {"model": "tied", "bfloat16": True, "optim": "adafactor", "max_steps": 8}
LOOPS["our callbacks come first"] = (PATIENT | {"ours": "first"}, KILLED)
LOOPS["a callback draws at each save"] = ({"callbacks": ["Draws"], "noise": True, "max_steps": 8}, KILLED)
LOOPS["a limit of one"] = ({"save_total_limit": 1, "metric_for_best_model": None, "max_steps": 8}, KILLED)
if not IS_OLDEST:
    LOOPS["LoRA in bfloat16"] = ({"model": "tied", "adapter": ["lora", None], "bfloat16": True, "max_steps": 8}, KILLED)
    LOOPS["the projection of a prefix"] = ({"model": "tied", "adapter": ["prefix", None], "max_steps": 8}, KILLED)
if Version(version("torch")).release >= (2, 16):
    LOOPS["Adafactor with bfloat16"] = (ADAFACTOR, KILLED)
    LOOPS["Adafactor with bfloat16, and late callbacks"] = (ADAFACTOR | {"ours": "added late"}, KILLED)
ENDS = {
    "an early stop within an epoch": (PATIENT, AFTER_THE_END),
    "an early stop after an epoch": (PATIENT | RESTORES | {"patience": [2], "eval_on_start": True}, AFTER_THE_END),
    "an end within an epoch": ({"max_steps": 6, "save_strategy": "epoch"} | RESTORES, AFTER_THE_END),
    "an end before the evaluation of its epoch": (BY_EPOCHS | {"max_steps": 7}, AFTER_THE_END),
}
REFUSALS = {
    "a part is gone": ({"model": "vit"}, [{"kill": 7, "extra": "saved"}, {}]),
    "unknown names": ({"trainer": "OwnNames"}, KILLED),
    "unknown names, and late callbacks": ({"trainer": "OwnNames", "ours": "added late"}, KILLED),
}
if not IS_OLDEST:
    REFUSALS["a projector is gone"] = (
        LLAMA | {"adapter": ["lora", None]},
        [{"kill": 7, "adapter": ["lora", "projector"]}, {}],
    )
OTHERS = {
    "another type of weights": ({"model": "tied", "max_steps": 8}, [{"kill": 7}, {"bfloat16": True}]),
    "a callback moves each save": ({"max_steps": 4, "ours": "first", "callbacks": ["MovesAway"]}, [{}]),
    "no more patience": (PATIENT, [{}, {"patience": []}]),
    "more steps": ({"max_steps": 6}, [{}, {"max_steps": 8}]),
    "no evaluation": ({"eval_strategy": "no", "max_steps": 6}, [{}]),
    "an urgent save": (BY_EPOCHS, [{"stop": 4}]),
}

# On CPUs, Transformers 4 cannot load an optimizer on several ranks.
TWO_RANKS = (
    {}
    if IS_OLDEST
    else {
        "two ranks": (PATIENT | {"model": "experts", "noise": True, "ours": "rendezvous"}, [{"kill": 7}, {}, {}]),
        "two ranks by epochs": (BY_EPOCHS, [{"kill": 4}, {}]),
        "a batch sampler with an epoch": ({"train_sampling_strategy": "batch_rebalance", "max_steps": 8}, KILLED),
    }
)
MIXED = {} if IS_OLDEST else {"mixed": (BY_EPOCHS | {"max_steps": 6, "ours by rank": ["quiet", "none"]}, AFTER_THE_END)}
EXACT = WEIGHTS | LOOPS | ENDS | TWO_RANKS

VARIANTS = {
    "a subclass",
    "experts",
    "renamed parts",
    "only RendezvousCallback",
    "callbacks that are added late",
    "a restart that needs no download",
    "a script that loads the checkpoint",
    "a trainer that loads a tensor of its own",
    "other buffers beside LoRA",
    "a projector, and late callbacks",
    "a layer that is frozen later",
    "a layer that SGD trains, and that is frozen later",
    "add_adapter()",
    "a compiled adapter",
    "two adapters",
    "the encoder of a prompt",
    "the format of the memory",
    "restored patience",
    "two restored kinds of patience",
    "patience by epochs",
    "random samples after each step",
    "random samples in parts",
    "random samples of torch's loader",
    "persistent workers",
    "the projection of a prefix",
    "Adafactor with bfloat16, and late callbacks",
    "unknown names, and late callbacks",
    "a batch sampler with an epoch",
}
"""These vary a scene that CI plays. They wait for a release, unless the oldest trainers are tested."""


def each_scene(scenes: dict[str, tuple]) -> pytest.MarkDecorator:
    cases = [before_release(name) if name in VARIANTS and not IS_OLDEST else name for name in scenes]
    return pytest.mark.parametrize("scene", cases)


@pytest.fixture(scope="module")
def results(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> dict[str, Any]:
    unselected = VARIANTS - selected_values(request, "scene")

    def leave_out_unselected(scenes: dict[str, tuple]) -> dict[str, tuple]:
        return {name: scene for name, scene in scenes.items() if name not in unselected}

    folder = tmp_path_factory.mktemp("resumes")
    one_rank = WEIGHTS | LOOPS | ENDS | REFUSALS | OTHERS
    question = json.dumps([leave_out_unselected(one_rank), leave_out_unselected(TWO_RANKS | MIXED)])
    command = [sys.executable, Path(__file__).with_name("transformers_resumes.py"), question]
    path = f"{python_path(TRAINERS)}:{ROOT}"
    variables = {**os.environ, "PYTHONPATH": path, "OMP_NUM_THREADS": "1", "GLOO_SOCKET_IFNAME": "lo"}
    ended = subprocess.run(command, env=variables, cwd=folder, capture_output=True, text=True, check=False)
    assert ended.returncode == 0, ended.stderr[-3000:]
    return json.loads((folder / "answer.json").read_text())


@each_scene(EXACT)
def test_a_restarted_job_ends_as_an_undisturbed_job(results: dict[str, Any], scene: str):
    calm, starts = results[scene]["calm"], results[scene]["starts"]

    assert [start["error"] for start in starts] == [None] * len(starts)
    assert 1 not in starts[-1]["steps"]
    for fact in ("weights", "best", "evaluations"):
        assert starts[-1][fact] == calm[fact], fact

    saved = {step: weights for start in starts for step, weights in start["saved"].items()}
    assert saved == calm["saved"]


@each_scene(EXACT)
def test_our_callbacks_do_not_change_an_undisturbed_training(results: dict[str, Any], scene: str):
    for fact in ("steps", "saved", "evaluations"):
        assert results[scene]["calm"][fact] == results[scene]["alone"][fact], fact


@each_scene(WEIGHTS)
def test_the_best_model_has_all_weights_of_its_step(results: dict[str, Any], scene: str):
    calm = results[scene]["calm"]
    assert calm["weights"] == calm["saved"]["4"] != calm["saved"]["8"]


@each_scene(ENDS)
def test_a_training_that_was_over_neither_steps_nor_evaluates_nor_saves(results: dict[str, Any], scene: str):
    first, second = results[scene]["starts"]

    assert second["steps"] == second["events"] == []
    assert second["files"] == first["files"]
    assert any("remove EarlyStoppingCallback" in warning for warning in second["warnings"]) == ("early" in scene)


@each_scene(REFUSALS)
def test_a_weight_without_a_place_stops_the_job_and_keeps_its_checkpoints(results: dict[str, Any], scene: str):
    first, second = results[scene]["starts"]

    assert "has no place for" in second["error"]
    assert "checkpoint-6" in second["error"]
    assert second["steps"] == []
    assert second["files"] == first["files"]


@pytest.mark.parametrize(("scene", "steps"), [("no more patience", [*range(11, 17)]), ("more steps", [7, 8])])
def test_a_user_can_train_on_after_the_end(results: dict[str, Any], scene: str, steps: list[int]):
    assert results[scene]["starts"][1]["steps"] == steps


def test_a_save_by_steps_comes_before_the_hook_of_the_epochs_end(results: dict[str, Any]):
    """That hook may fail, or swap in averaged weights."""
    assert results["no evaluation"]["starts"][0]["events"][:3] == ["save 2", "save 4", "epoch end"]


def test_adam_trains_on_if_the_script_changes_the_type_of_its_weights(results: dict[str, Any]):
    second = results["another type of weights"]["starts"][1]
    assert (second["steps"], second["error"]) == ([7, 8], None)


@pytest.mark.skipif(IS_OLDEST, reason="the oldest trainers come without PEFT")
@pytest.mark.parametrize(("scene", "has_file"), [("adapters", False), ("norms beside LoRA", True)])
def test_a_checkpoint_of_plain_lora_gets_no_further_weights(results: dict[str, Any], scene: str, has_file: bool):
    assert any(path.endswith("trained_weights.pt") for path in results[scene]["calm"]["files"]) == has_file


def test_the_previous_checkpoint_stays_until_the_next_has_its_mark(results: dict[str, Any]):
    calm = results["a limit of one"]["calm"]

    assert calm["marked at a save"] == [[], ["checkpoint-2"], ["checkpoint-4"], ["checkpoint-6"]]
    assert {Path(path).parts[2] for path in calm["files"]} == {"checkpoint-8"}


def test_the_mark_follows_a_callback_that_is_listed_after_ours(results: dict[str, Any]):
    assert results["our callbacks come first"]["calm"]["marked at a save"][:2] == [[], ["checkpoint-2"]]


def test_another_callback_may_move_a_checkpoint_away(results: dict[str, Any]):
    [start] = results["a callback moves each save"]["starts"]
    assert (start["steps"], start["error"]) == ([1, 2, 3, 4], None)


def test_a_resume_logs_its_checkpoint(results: dict[str, Any]):
    [line] = results["a limit of one"]["starts"][1]["lines"]
    assert re.fullmatch(r"Resuming after step 6 from /.*/run/checkpoint-6\.", line)


def test_only_a_save_that_is_not_urgent_waits_for_the_evaluation_of_its_epoch(results: dict[str, Any]):
    scene = results["an urgent save"]
    assert scene["calm"]["events"][:4] == ["save 2", "epoch end", "evaluation 4", "save 4"]
    assert scene["starts"][0]["events"] == ["save 2", "save 4", "epoch end", "evaluation 4"]


@each_scene(MIXED)
def test_beside_a_rank_without_the_callback_all_ranks_do_as_the_trainer_alone(results: dict[str, Any], scene: str):
    first, second = results[scene]["starts"]

    assert first["events"] == results[scene]["alone"]["events"]
    assert (second["steps"], second["error"]) == ([7], None)
    assert "Not all ranks have" in second["warnings"][-1]


@pytest.mark.skipif(IS_OLDEST, reason="Transformers 4 converts no tensor")
def test_a_load_holds_one_converted_tensor_at_a_time(results: dict[str, Any]):
    assert results["converted"] == [1, 8]


def test_a_copy_of_a_trainer_loads_into_its_own_model(results: dict[str, Any]):
    assert results["copies"] == [True, True]


def test_the_private_names_of_the_trainer_exist(results: dict[str, Any]):
    assert results["moved"] == []
