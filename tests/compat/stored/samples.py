"""Opens the samples. A release has written each file in the folder of its version: never edit one."""

from __future__ import annotations

import json
import lzma
import os
import subprocess
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from rdzv_core.kit.servers import free_port
from tests.jobs.fork_server import ForkServer

STORED = Path(__file__).parent
RUNS, CHECKPOINTS = "runs.json.xz", "checkpoints.tar.xz"

FIRST_WITH_DRAINS = (0, 1, 2)

TRAINERS_PROGRAM = STORED / "trainers.py"
EXAMPLES = {
    "recipes/ddp.py": [],
    "recipes/fsdp2.py": [],
    "kubernetes/train.py": ["--checkpoint=train.pt", "--steps"],
}
"""Those with a loop of their own, and their arguments before the number of steps."""

FIRST_WITH_EXAMPLES = (0, 1, 22)
"""Their samples begin with the last release that saved without the class ``Checkpoints``."""


def versions_with(name: str) -> list[str]:
    return sorted((path.parent.name for path in STORED.glob(f"*/{name}")), key=as_numbers)


def as_numbers(version: str) -> tuple[int, ...]:
    return tuple(map(int, version.split(".")))


def run_id_of(version: str) -> str:
    """Each release has its own, so that one server holds the runs of all releases."""
    return f"job-{version}"


def read_runs(version: str) -> dict[str, Any]:
    """Return the samples by store and moment. Each has a ``copy`` of the store, and what ``rdzv`` printed then."""
    return json.loads(lzma.decompress((STORED / version / RUNS).read_bytes()))


def extract_checkpoints(version: str, folder: Path) -> None:
    """Give each program its folder below this one."""
    subprocess.run(
        ["tar", "-x"], input=lzma.decompress((STORED / version / CHECKPOINTS).read_bytes()), cwd=folder, check=True
    )


def run_program(forks: ForkServer, script: Path, arguments: Sequence[str], log: Path, **variables: str) -> str:
    environment = os.environ | {"CUDA_VISIBLE_DEVICES": "", **variables}
    status = forks.start(arguments, environment, log, script).wait(300)
    assert status == 0, log.read_text()
    return log.read_text()


def run_example(forks: ForkServer, checkout: Path, example: str, steps: int, folder: Path) -> str:
    """Train with one worker in this folder, and return the log. The script and the log are beside the folder."""
    script = folder.with_name(f"{folder.name}-{steps}.py")
    script.write_text(f"import os; os.chdir({str(folder)!r})\n{(checkout / 'examples' / example).read_text()}")
    alone = {
        "RANK": "0",
        "LOCAL_RANK": "0",
        "WORLD_SIZE": "1",
        "MASTER_ADDR": "127.0.0.1",
        "MASTER_PORT": str(free_port()),
    }
    return run_program(forks, script, [*EXAMPLES[example], str(steps)], script.with_suffix(".log"), **alone)
