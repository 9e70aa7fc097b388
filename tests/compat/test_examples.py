"""The examples of 0.1.22, the last without ``Checkpoints``, still run, and today's can continue their training."""

from __future__ import annotations

import os
import subprocess
import sys

import pytest

from rdzv_core.kit.servers import free_port
from scripts.project_files import ask_git
from tests.compat import old_recipes
from tests.compat.releases import MARKS

pytestmark = MARKS


@pytest.mark.parametrize(
    ("example", "arguments"),
    [
        ("recipes/ddp.py", []),
        ("recipes/fsdp2.py", []),
        ("kubernetes/train.py", ["--checkpoint=train.pt", "--steps"]),
    ],
)
def test_an_example_resumes_from_its_released_checkpoint_and_keeps_it(tmp_path, example, arguments):
    def train(script, steps):
        variables = os.environ | {"RANK": "0", "LOCAL_RANK": "0", "WORLD_SIZE": "1", "CUDA_VISIBLE_DEVICES": ""}
        variables |= {"MASTER_ADDR": "127.0.0.1", "MASTER_PORT": str(free_port())}
        command = [sys.executable, script, *arguments, str(steps)]
        return subprocess.check_output(command, cwd=tmp_path, env=variables, stderr=subprocess.STDOUT, text=True)

    (tmp_path / "released.py").write_text(ask_git("show", f"5723c51b:examples/{example}"))
    train("released.py", 10)
    old_recipes.rename_old_folder(tmp_path)
    released_files = old_recipes.read_files(tmp_path)
    source = old_recipes.print_each_step(old_recipes.with_listing(example, tmp_path))
    (tmp_path / "today.py").write_text(source)

    assert train("today.py", 40).count("trained\n") == 30
    assert "Resuming after step 40" in train("today.py", 41)
    assert {path: path.read_bytes() for path in released_files} == released_files
