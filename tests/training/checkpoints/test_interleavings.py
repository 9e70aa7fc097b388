"""The promises of ``Checkpoints`` hold while its ranks are frozen and killed. See interleavings.py."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

from tests.tiers import before_release

pytestmark = pytest.mark.timeout(1800)


def play(*arguments, module="interleavings"):
    command = [sys.executable, "-m", f"tests.training.checkpoints.{module}", *arguments]
    return subprocess.run(command, cwd=Path(__file__).parents[3], capture_output=True, text=True, check=False)


@pytest.mark.parametrize("seeds", [50, before_release(2000)])
def test_no_seed_breaks_a_promise(seeds):
    ended = play(f"--seeds={seeds}")
    assert ended.returncode == 0, ended.stderr
    assert " probes" in ended.stdout


@pytest.mark.parametrize(
    ("plant", "broken_promise"),
    [
        ("mark_without_waiting", "a complete checkpoint is damaged"),
        ("delete_files_before_marks", "a complete checkpoint is damaged"),
        before_release("delete_what_others_have_saved", "the live job fails"),
        before_release("delete_without_blocking_the_marks", "the newest step falls"),
    ],
)
def test_a_planted_fault_is_found(plant, broken_promise):
    assert broken_promise in play("--seeds=2000", f"--plant={plant}").stderr


@pytest.mark.parametrize("seeds", [20, before_release(1000)])
def test_no_seed_breaks_a_promise_in_a_bucket(seeds):
    ended = play(f"--seeds={seeds}", module="bucket_interleavings")
    assert ended.returncode == 0, ended.stderr
    assert " saved steps" in ended.stdout


@pytest.mark.before_release
def test_a_killed_save_that_is_deleted_at_once_is_found_damaged_in_a_bucket():
    ended = play("--seeds=1000", "--plant=delete_a_killed_save_at_once", module="bucket_interleavings")
    assert "a complete checkpoint is damaged" in ended.stderr
