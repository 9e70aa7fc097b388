"""The case in which ``rdzv health`` asks NVML about the GPUs of this machine."""

from __future__ import annotations

import json
import time

from tests.jobs.gpu.scenes import ONE_GPU, ROOT, WITH_ARITHMETIC, Case, Scene
from tests.jobs.launcher import python_path

MOCK = ROOT / "plugins" / "rdzv_health" / "tests" / "nvml"
TOO_MANY = 99


def _check(scene: Scene, gpu_count: int) -> tuple[int, str]:
    """Demand so many GPUs. Return the exit status, and what the check has found."""
    variables = {"RDZV_HEALTH_GPUS": str(gpu_count)}
    if scene.is_stand_in:
        two_healthy_gpus = json.dumps([{"ecc": [0]}, {"ecc": [0]}])
        variables |= {"PYTHONPATH": python_path(MOCK), "TEST_GPUS": two_healthy_gpus, "CUDA_VISIBLE_DEVICES": "0,1"}

    done = scene.run(f"health-{gpu_count}", ["rdzv", "health"], **variables)
    return done.returncode, " ".join((done.stdout or done.stderr).split())


def _health(scene: Scene) -> str:
    began_at = time.monotonic()
    status, finding = _check(scene, 1 if scene.on == ONE_GPU else 2)
    scene.seconds = time.monotonic() - began_at
    if status:
        return f"the GPUs fail: {finding}"

    status, finding = _check(scene, TOO_MANY)
    is_noticed = status != 0 and f"of {TOO_MANY} GPUs are there" in finding
    return f"the GPUs pass; missing GPUs are {'noticed' if is_noticed else 'not noticed'}; {finding}"


CASES = (
    Case(
        name="health",
        expected="the GPUs pass; missing GPUs are noticed",
        play=_health,
        runs_on=WITH_ARITHMETIC,
        stand_in="a mock of NVML",
    ),
)
