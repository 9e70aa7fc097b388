"""What torch's real NCCL backends have shown. ``make test-nccl ARGS=--record`` writes it, and quick tests read it.

There is one file for each version of torch and backend. By case, it has a worker's ``stderr``, or the ``counters`` of
both workers during their hang.
"""

from __future__ import annotations

import json
import re
from importlib.metadata import version
from pathlib import Path
from typing import Any

from tests.jobs.gpu.report import anonymous
from tests.jobs.gpu.scenes import BAD, GOOD, Scene

FOLDER = Path(__file__).with_name("recorded")

FAILING_RANKS = {"nccl-timeout": 0, "error-after-timeout": 0, "remote-error": 0, "ecc-error": 1}
HANGS = ("sleeping-loader", "blocking-wait", "send-recv", "no-recorder", "hung-start", "hung-fsdp", "hung-pipeline")

_OF_A_WORKER = re.compile(r"\[rank\d\]:(\[| [\w.]+Error)|\[[EF]\d{3,4} |\s*what\(\)|terminate called|nccl\w+Error")
_PATH = re.compile(r"(?<![\w:/])(~?/[\w.+-]+)+/")


def record(case: str, scene: Scene) -> None:
    """Keep what a case has shown, if a quick test needs that."""
    if case in FAILING_RANKS:
        lines = scene.job.nodes[(GOOD, BAD)[FAILING_RANKS[case]]].log().splitlines()
        shown: Any = {"stderr": [_PATH.sub("", anonymous(line)) for line in lines if _OF_A_WORKER.match(line)]}
    elif case in HANGS:
        shown = {"counters": [json.loads(path.read_text()) for path in sorted(scene.job.folder.glob("counters-*"))]}
    else:
        return
    path = FOLDER / f"torch-{version('torch')}-{scene.backend}.json"
    before = json.loads(path.read_text()) if path.exists() else {}
    path.write_text(json.dumps(before | {case: shown}, indent=1, sort_keys=True) + "\n")


def read_recordings() -> dict[str, dict[str, Any]]:
    """Return all, by a name such as ``torch-2.16.0-nccl2``."""
    return {path.stem: json.loads(path.read_text()) for path in sorted(FOLDER.glob("*.json"))}
