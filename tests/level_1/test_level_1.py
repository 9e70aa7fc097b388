"""Real handlers keep their promises on a modelled level-1 store, and the checks find planted faults."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]


def run(module: str, *arguments: str) -> subprocess.CompletedProcess[str]:
    """The simulated clock needs a process of its own."""
    command = [sys.executable, "-m", module, *arguments]
    variables = {**os.environ, "PYTHONHASHSEED": "0"}
    return subprocess.run(command, cwd=ROOT, env=variables, capture_output=True, text=True, check=False)


@pytest.mark.timeout(1800)
@pytest.mark.parametrize(
    ("first", "seeds"),
    [pytest.param(0, 20, marks=pytest.mark.slow), pytest.param(20, 480, marks=pytest.mark.before_release)],
)
def test_no_seed_breaks_a_check(first, seeds):
    played = run("tests.level_1", f"--first={first}", f"--seeds={seeds}")
    assert (played.returncode, played.stdout, played.stderr) == (0, f"{seeds} seeds, 0 broken\n", "")


@pytest.mark.before_release
@pytest.mark.timeout(1800)
@pytest.mark.parametrize(
    ("fault", "check"),
    [
        ("records_expire_early", "losses"),
        ("a_lost_race_is_overwritten", "losses"),
        ("nodes_read_different_pages", "ranks"),
        ("records_never_expire", "progress"),
        ("hints_are_dropped", "speed"),
        ("records_stay_after_leaving", "reuse"),
        ("a_success_is_stored_as_a_failure", "ends"),
    ],
)
def test_a_check_finds_the_planted_fault(fault, check):
    # A fault may break several checks, and chance decides which of them an early seed breaks.
    played = run("tests.level_1", "--seeds=100", f"--plant={fault}", f"--check={check}")
    assert played.returncode == 1
    assert f"breaks {check}:" in played.stdout, played.stdout + played.stderr


@pytest.mark.before_release
@pytest.mark.timeout(1800)
@pytest.mark.parametrize(("job", "seconds"), [("64x100", 20), ("256x20", 20), ("8x50/1000", 30)])
def test_a_job_on_a_far_store_meets_and_stays_quiet(job, seconds):
    """The seconds are those of the simulated clock."""
    row = json.loads(
        run("benchmarks.stores.level_1", f"--jobs={job}", "--handlers=ours", "--idle=120", "--json").stdout
    )

    assert row["round_s"] <= seconds
    assert row["restart_s"] <= seconds
    assert row["idle_restarts"] == 0


SLOW_THROTTLE = """
import os, random
from tests.level_1 import fake_time
fake_time.install()
from tests.level_1.job import Job, await_true
from tests.level_1.store import Store

random.seed(1)
job = Job(Store(call_seconds=0.01, write_gap=5, is_throttle_a_lost_race=True), 4, 4, declares=True)
job.start_nodes(4)
os._exit(await_true(job.is_whole, 120) is None)
"""


def test_nodes_meet_behind_a_slow_throttle_that_the_backend_reports_as_a_lost_race():
    subprocess.run([sys.executable, "-c", SLOW_THROTTLE], cwd=ROOT, check=True)
