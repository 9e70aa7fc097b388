"""The FSDP2 recipe, after the edits that its users make: a resume ends with the same bits, or it fails."""

from __future__ import annotations

import os
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from rdzv_core.kit.servers import free_port
from scripts.project_files import ask_git
from tests.compat import old_recipes
from tests.jobs.fork_server import ForkServer

pytestmark = [pytest.mark.needs_torch, pytest.mark.timeout(300), pytest.mark.xdist_group("fsdp2_recipe")]

RECIPE = Path(__file__).parents[3] / "examples/recipes/fsdp2.py"
RELEASES = {"0.1.26": "f5f91573", "0.1.27": "2623f80c"}
FIRST_RESUME, SECOND_RESUME, LAST_STEP = 20, 40, 60

BEFORE_SHARDING, BEFORE_OPTIMIZER = "mesh = init_device_mesh(", "optimizer = torch.optim."
BEFORE_STEP = "optimizer.zero_grad()"


def insert(line: str, before: str, indent: int = 0) -> tuple[str, str]:
    return before, f"{line}\n{' ' * indent}{before}"


def set_trainable(is_trainable: bool, step: int) -> tuple[str, str]:
    """Only that step sets it, so a later resume has to restore it."""
    return insert(f"if checkpoints.step == {step}: model[0].requires_grad_({is_trainable})", BEFORE_STEP, 8)


EXTRA = insert("model.extra = torch.nn.Parameter(torch.ones(2))", BEFORE_SHARDING)
FROZEN = insert("model[0].requires_grad_(False)", BEFORE_OPTIMIZER)
FROZEN_EXTRA = insert("model.extra.requires_grad_(False)", BEFORE_OPTIMIZER)
MILESTONES = ("StepLR(optimizer, step_size=25,", "MultiStepLR(optimizer, [5, 25],")
USE_EXTRA = "lambda _, __, outputs: outputs * model.extra.mean() if checkpoints.step >= 25 else outputs"
WRAPPER = "torch.distributed.algorithms._checkpoint.checkpoint_wrapper"
EDITS = {
    "no gradient": [EXTRA],
    "first gradient after the resume": [EXTRA, insert(f"model.register_forward_hook({USE_EXTRA})", BEFORE_SHARDING)],
    "milestones": [MILESTONES],
    "frozen": [FROZEN],
    "unfrozen before the resume": [FROZEN, set_trainable(True, 5)],
    "unfrozen after the resume": [FROZEN, set_trainable(True, 25)],
    "frozen for a while": [set_trainable(False, 5), set_trainable(True, 25)],
    "no moments": [("AdamW(", "SGD(")],
    "activation checkpointing": [
        insert(f"from {WRAPPER} import checkpoint_wrapper; model[0] = checkpoint_wrapper(model[0])", BEFORE_SHARDING)
    ],
}
REPORT = insert("print('weights:', [w.full_tensor().tolist() for w in model.state_dict().values()])", "dist.barrier()")


@pytest.fixture(scope="module")
def forks() -> Iterator[ForkServer]:
    with ForkServer(["torch.distributed.fsdp", "torch.distributed.checkpoint.state_dict"]) as server:
        yield server


def train(forks: ForkServer, folder: Path, steps: int, edits: list, ranks: int = 1, source: str = "") -> str:
    """Run the edited recipe in a folder, and return the log of rank 0."""
    source = source or RECIPE.read_text()
    for old, new in (*edits, REPORT):
        assert source.count(old) == 1, old
        source = source.replace(old, new)
    folder.mkdir(exist_ok=True)
    script = folder / "train.py"
    script.write_text(f"import os; os.chdir({str(folder)!r})\n{source}")

    variables = os.environ | {"WORLD_SIZE": str(ranks), "CUDA_VISIBLE_DEVICES": ""}
    variables |= {"MASTER_ADDR": "127.0.0.1", "MASTER_PORT": str(free_port())}
    logs = [folder / f"steps-{steps}-rank-{rank}.log" for rank in range(ranks)]
    workers = [
        forks.start([str(steps)], variables | {"RANK": str(rank), "LOCAL_RANK": str(rank)}, log, script)
        for rank, log in enumerate(logs)
    ]
    for worker in workers:
        worker.wait(120)
    return logs[0].read_text()


def weights_in(log: str) -> str:
    assert "weights: [[" in log, log
    return log.partition("weights: [[")[2].splitlines()[0]


def expect_an_exact_resume(forks: ForkServer, folder: Path, edits: list, ranks: int) -> None:
    calm = train(forks, folder / "calm", LAST_STEP, edits, ranks)
    first = train(forks, folder / "resumed", FIRST_RESUME, edits, ranks)
    second = train(forks, folder / "resumed", SECOND_RESUME, edits, ranks)
    third = train(forks, folder / "resumed", LAST_STEP, edits, ranks)

    assert f"Resuming after step {FIRST_RESUME}" in second
    assert f"Resuming after step {SECOND_RESUME}" in third, second
    assert weights_in(first) != weights_in(third) == weights_in(calm)


@pytest.mark.slow
def test_two_ranks_resume_with_an_unused_parameter_milestones_and_an_unfrozen_layer(forks, tmp_path):
    expect_an_exact_resume(forks, tmp_path, [EXTRA, MILESTONES, FROZEN, set_trainable(True, 5)], ranks=2)


@pytest.mark.before_release
@pytest.mark.parametrize("ranks", [1, 2])
@pytest.mark.parametrize("edit", EDITS)
def test_an_edited_recipe_resumes_exactly(forks, tmp_path, edit, ranks):
    expect_an_exact_resume(forks, tmp_path, EDITS[edit], ranks)


@pytest.mark.before_release
@pytest.mark.needs_history
@pytest.mark.parametrize("release", RELEASES)
@pytest.mark.parametrize("edits", [[], [EXTRA, FROZEN_EXTRA, MILESTONES, FROZEN]], ids=["unchanged", "edited"])
def test_a_checkpoint_of_a_released_recipe_resumes_exactly(forks, tmp_path, edits, release):
    released = ask_git("show", f"{RELEASES[release]}:examples/recipes/fsdp2.py")
    calm = train(forks, tmp_path / "calm", LAST_STEP, edits, 2)
    train(forks, tmp_path / "resumed", 30, [edit for edit in edits if edit != FROZEN_EXTRA], 2, released)

    rejected = train(forks, tmp_path / "resumed", LAST_STEP, edits, 2)
    assert "A save function has written" in rejected

    old_recipes.rename_old_folder(tmp_path / "resumed")
    source = old_recipes.with_listing("recipes/fsdp2.py", tmp_path / "resumed")
    train(forks, tmp_path / "resumed", SECOND_RESUME, edits, 2, source)
    resumed = train(forks, tmp_path / "resumed", LAST_STEP, edits, 2, source)

    assert "Resuming after step 20" in resumed, "the new folder counts from the interrupted epoch"
    assert weights_in(resumed) == weights_in(calm)


@pytest.mark.before_release
def test_the_manuals_command_gives_the_whole_model(forks, tmp_path):
    import torch

    log = train(forks, tmp_path, FIRST_RESUME, [], ranks=2)
    [checkpoint] = tmp_path.glob("checkpoints/step-*")
    page = (RECIPE.parents[2] / "docs/checkpoints.md").read_text()
    words = page.partition("For shards, run `python ")[2].partition("`")[0].split()

    arguments = [checkpoint if word == "CHECKPOINT" else word for word in words]
    subprocess.run([sys.executable, *arguments], cwd=tmp_path, check=True)

    whole = torch.load(tmp_path / "whole.pt")["model"]
    assert f"weights: {[whole[key].tolist() for key in ('0.weight', '0.bias', '2.weight', '2.bias')]}" in log


@pytest.mark.slow
@pytest.mark.parametrize(
    ("edit", "error"),
    [
        (EXTRA, 'Missing key(s) in state_dict: "extra"'),
        (("AdamW(model.parameters()", "AdamW(model[2].parameters()"), "doesn't match the size of optimizer"),
    ],
    ids=["a new weight", "a smaller optimizer"],
)
def test_a_checkpoint_that_does_not_fit_is_refused(forks, tmp_path, edit, error):
    train(forks, tmp_path, FIRST_RESUME, [])

    log = train(forks, tmp_path, LAST_STEP, [edit])

    assert error in log
    assert "weights:" not in log
