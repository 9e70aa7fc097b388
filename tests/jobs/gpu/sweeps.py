"""The cases that run a few seeds of the three sweeps of exact resumes, in each precision."""

from __future__ import annotations

import json
import sys
import time
from dataclasses import dataclass
from functools import partial

from tests.jobs.gpu.scenes import ROOT, WITH_ARITHMETIC, Case, Scene
from tests.jobs.launcher import python_path


@dataclass(frozen=True, slots=True, kw_only=True)
class Sweep:
    name: str
    command: tuple[str, ...]
    """The module and its arguments."""
    seeds_by_precision: dict[str, str]
    """The last seed of each list has two ranks, and the others have one. All seeds for float16 have a scaler."""


SWEEPS = (
    Sweep(
        name="plain",
        command=("tests.jobs.plain.exact",),
        seeds_by_precision={"float32": "0,10,28", "float16": "42,47,46", "bfloat16": "11,34,5"},
    ),
    Sweep(
        name="lightning",
        command=("tests.jobs.trainers.exact", "lightning"),
        seeds_by_precision={"float32": "3,9,21", "float16": "6,7,37", "bfloat16": "1,8,0"},
    ),
    Sweep(
        name="transformers",
        command=("tests.jobs.trainers.exact", "transformers"),
        seeds_by_precision={"float32": "8,14,4", "float16": "9,12,36", "bfloat16": "8,9,37"},
    ),
)


def _sweep(scene: Scene, sweep: Sweep, precision: str) -> str:
    settings = ["dropout=0.3"]  # so that each step draws from CUDA's generator
    if precision != "float32":
        settings.append(f"autocast={json.dumps(precision)}")
    seeds = sweep.seeds_by_precision[precision]
    command = [sys.executable, "-m", *sweep.command, f"--seeds={seeds}", "--set", *settings]
    device = "cpu" if scene.is_stand_in else "cuda"

    began_at = time.monotonic()
    done = scene.run("sweep", command, RDZV_TEST_DEVICE=device, PYTHONPATH=python_path(ROOT))
    scene.seconds = time.monotonic() - began_at

    # A sweep ends with its totals. If it has crashed instead, its last line is the error.
    last_line = (done.stdout or done.stderr).splitlines()[-1]
    return f"{'failed' if done.returncode else 'all resumes are exact'}; {last_line}"


CASES = tuple(
    Case(
        name=f"{sweep.name}-{precision}",
        expected="all resumes are exact",
        play=partial(_sweep, sweep=sweep, precision=precision),
        runs_on=WITH_ARITHMETIC,
        stand_in="the CPU's generator" if precision == "float32" else "the CPU's generator and mixed precision",
    )
    for sweep in SWEEPS
    for precision in sweep.seeds_by_precision
)
