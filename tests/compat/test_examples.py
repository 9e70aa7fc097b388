"""The examples of 0.1.22, the last without ``Checkpoints``, still run, and today's resume from their checkpoints."""

from __future__ import annotations

import os
import subprocess
import sys

import pytest

from rdzv_core.kit.servers import free_port
from scripts.project_files import ask_git
from tests.compat.releases import MARKS, ROOT

pytestmark = [*MARKS, pytest.mark.before_release]


@pytest.mark.parametrize(
    ("example", "arguments", "resume"),
    [
        ("recipes/ddp.py", [], "steps done: 10"),
        ("recipes/fsdp2.py", [], "Resuming after step 10"),
        ("kubernetes/train.py", ["--checkpoint=train.pt", "--steps"], "starts after step 10"),
    ],
)
def test_an_example_resumes_from_its_released_checkpoint_and_keeps_it(tmp_path, example, arguments, resume):
    def train(script, steps):
        variables = os.environ | {"RANK": "0", "LOCAL_RANK": "0", "WORLD_SIZE": "1", "CUDA_VISIBLE_DEVICES": ""}
        variables |= {"MASTER_ADDR": "127.0.0.1", "MASTER_PORT": str(free_port())}
        command = [sys.executable, script, *arguments, str(steps)]
        return subprocess.check_output(command, cwd=tmp_path, env=variables, stderr=subprocess.STDOUT, text=True)

    (tmp_path / "released.py").write_text(ask_git("show", f"5723c51b:examples/{example}"))
    train("released.py", 10)
    released_files = {path: path.read_bytes() for path in tmp_path.rglob("*") if path.is_file()}

    assert resume in train(ROOT / "examples" / example, 40)
    assert "Resuming after step 40" in train(ROOT / "examples" / example, 41)
    assert {path: path.read_bytes() for path in released_files} == released_files
