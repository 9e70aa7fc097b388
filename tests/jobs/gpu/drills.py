"""The cases in which ``rdzv drill`` judges a script with two workers."""

from __future__ import annotations

import json
import sys
from functools import partial
from pathlib import Path
from typing import Any

from tests.jobs.gpu.scenes import PATIENCE, ROOT, STAND_IN, TWO_GPUS, WITH_ARITHMETIC, Case, Scene
from tests.jobs.launcher import WORKERS

ROW_BY_FORGOTTEN_PART = {
    "optimizer": "optimizer",
    "scheduler": "learning rate",
    "scaler": "gradient scaler",
    "temperature": "step result",
}
"""The row in which the drill must report each wrong script. The last fault must stand out from the kernels' noise."""

_LAUNCHER_OPTIONS = ("--standalone", "--local-addr=127.0.0.1", "--nproc-per-node=2", "--max-restarts=3")
_SHUFFLED_SUMS = "sums in a random order for CUDA's atomic additions"


def _drill(scene: Scene, script: list[str | Path], *options: str) -> dict[str, Any]:
    """Drill a script with its arguments, and return the drill's report."""
    drill = ["rdzv", "drill", *options, f"--timeout={PATIENCE}", "--json", "--"]
    job = [sys.executable, "-m", "torch.distributed.run", *_LAUNCHER_OPTIONS]
    variables = {"TMPDIR": str(scene.job.folder)}
    if scene.is_stand_in:
        variables["CUDA_VISIBLE_DEVICES"] = ""

    report = json.loads(scene.run("drill", [*drill, *job, *script], **variables).stdout)
    if report["cost"]:
        scene.seconds = report["cost"]["seconds_to_first_step"]
    return report


def _describe(report: dict[str, Any]) -> str:
    return " ".join([f"{report['verdict']}: {report['reason']}", *report["output"][-1:]])


def _rows_with(result: str, report: dict[str, Any]) -> list[str]:
    return [row["part"] for row in report["findings"] if row["result"] == result]


def _recipe(scene: Scene) -> str:
    report = _drill(scene, [ROOT / "examples" / "recipes" / "ddp.py"], "--kill-at=14")
    if report["verdict"] != "right":
        return _describe(report)
    return f"the recipe resumes correctly after step {report['cost']['resumed_after']}"


def _right_script(scene: Scene) -> str:
    report = _drill(scene, [WORKERS / "drilled.py"])
    if report["verdict"] != "right":
        return _describe(report)

    # A pass says nothing about noise unless the drill has compared a step's result.
    is_compared = "step result" in _rows_with("restored", report)
    return f"it passes; the step result is {'restored' if is_compared else 'not compared'}; {report['reason']}"


def _wrong_script(scene: Scene, forgotten_part: str) -> str:
    report = _drill(scene, [WORKERS / "drilled.py", f"--forget={forgotten_part}"])
    if report["verdict"] != "wrong":
        return _describe(report)

    expected_row = ROW_BY_FORGOTTEN_PART[forgotten_part]
    rows = sorted(_rows_with("not restored", report), key=lambda row: row != expected_row)
    return f"it fails; not restored: {', '.join(rows)}"


CASES = (
    # The recipe takes the GPU of its local rank, so its two workers cannot share one.
    Case(
        name="drill", expected="the recipe resumes correctly after step 10", play=_recipe, runs_on=(TWO_GPUS, STAND_IN)
    ),
    Case(
        name="drill-right",
        expected="it passes; the step result is restored",
        play=_right_script,
        runs_on=WITH_ARITHMETIC,
        stand_in=_SHUFFLED_SUMS,
    ),
    *(
        Case(
            name=f"drill-no-{part}",
            expected=f"it fails; not restored: {row}",
            play=partial(_wrong_script, forgotten_part=part),
            runs_on=WITH_ARITHMETIC,
            stand_in=_SHUFFLED_SUMS,
        )
        for part, row in ROW_BY_FORGOTTEN_PART.items()
    ),
)
