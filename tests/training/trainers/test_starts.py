"""The trainers' check for a shared folder, on two real ranks."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from pathlib import Path

import pytest


@pytest.mark.needs_torch
@pytest.mark.slow
def test_only_ranks_of_one_trainer_with_their_own_disks_get_an_error_that_names_a_rank(tmp_path):
    command = [sys.executable, Path(__file__).with_name("two_starts.py")]
    subprocess.run(command, cwd=tmp_path, env={**os.environ, "GLOO_SOCKET_IFNAME": "lo"}, check=True)

    for rank in range(2):
        errors = json.loads((tmp_path / f"rank-{rank}.json").read_text())
        assert list(errors) == ["own disks"]
        assert errors["own disks"].startswith("RuntimeError: ")  # a late mount may cure it, so it is no refusal
        assert "rank 1" in errors["own disks"].lower()
