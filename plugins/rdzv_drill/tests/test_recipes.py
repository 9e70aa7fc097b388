"""The four recipes pass a drill, with their real launchers."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from pathlib import Path

import pytest

from tests.jobs.launcher import TRAINERS

pytestmark = [pytest.mark.exhaustive, pytest.mark.needs_torch, pytest.mark.needs_trainers, pytest.mark.timeout(1200)]

RECIPES = Path(__file__).parents[3] / "examples" / "recipes"
LAUNCHERS = {
    "torchrun": "torch.distributed.run --standalone --nproc-per-node=2 --max-restarts=3",
    # On CPUs, Accelerate starts several workers only with --multi_gpu.
    "accelerate": "accelerate.commands.launch --multi_gpu --num_processes=2 --rdzv_backend=c10d --main_process_port=0",
}


@pytest.mark.parametrize(
    ("launcher", "recipe"),
    [
        *(("torchrun", recipe) for recipe in ("ddp", "fsdp2", "with_lightning", "with_transformers")),
        ("accelerate", "with_transformers"),
    ],
)
def test_a_recipe_resumes_correctly(launcher, recipe, tmp_path):
    job = [sys.executable, "-m", *LAUNCHERS[launcher].split(), RECIPES / f"{recipe}.py"]
    variables = {"PYTHONPATH": str(TRAINERS), "CUDA_VISIBLE_DEVICES": "", "RES_OPTIONS": "timeout:1 attempts:1"}

    done = subprocess.run(
        [Path(sys.executable).with_name("rdzv"), "drill", "--json", "--", *job],
        cwd=tmp_path,
        env=os.environ | variables | {"TMPDIR": str(tmp_path)},
        stdout=subprocess.PIPE,
        check=False,
    )

    found = json.loads(done.stdout)
    assert found["verdict"] == "right", found
    # The drill trusts a background save only once the next one has begun.
    assert found["cost"]["resumed_after"] == (10 if recipe.startswith("with_") else 20)
    assert [row["ranks"] for row in found["findings"] if row["result"] == "restored"][:4] == [[0, 1]] * 4
    restored = {row["part"] for row in found["findings"] if row["result"] == "restored"}
    assert {"step result", "second resume", "kill during a save", "epoch change"} <= restored, found
