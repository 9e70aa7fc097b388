"""Opens the samples. A release has written each file in the folder of its version: never edit one."""

from __future__ import annotations

import json
import lzma
import os
import subprocess
from collections.abc import Sequence
from pathlib import Path
from typing import Any, NamedTuple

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

FIRST_WITH_KILLS = (0, 1, 27)
"""From this release on, the samples also have what killed jobs leave: :data:`TRAININGS`, ``folder`` and ``bucket``."""


class Training(NamedTuple):
    """A trainer's script that a release has run. Its sample has the folder ``work``, and the undisturbed result."""

    script: str
    """Below the checkout if it is an example, or else in this folder."""
    kills: list[str]
    """Where each start has died; see ``observed.py``."""
    saved_step: int
    arguments: Sequence[str] = ()


LIGHTNING, TRANSFORMERS = "examples/recipes/with_lightning.py", "examples/recipes/with_transformers.py"
TRAININGS = {
    "with_lightning": Training(LIGHTNING, ["35"], 30),
    "with_transformers": Training(TRANSFORMERS, ["35"], 30),
    "first-save": Training(TRANSFORMERS, ["mark"], 0),
    "skipped-save": Training(TRANSFORMERS, ["mark", "15"], 10),
    "pickled-AtomicCheckpoints": Training("hyperparameters.py", ["13"], 10, ["AtomicCheckpoints"]),
    "pickled-RendezvousCallback": Training("hyperparameters.py", ["13"], 10, ["RendezvousCallback"]),
}
UNDISTURBED = "undisturbed.json"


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
    return run_edited_example(forks, (checkout / "examples" / example).read_text(), example, steps, folder)


def run_edited_example(forks: ForkServer, source: str, example: str, steps: int, folder: Path) -> str:
    """Like :func:`run_example`, with this source in place of the example's own."""
    script = folder.with_name(f"{folder.name}-{steps}.py")
    script.write_text(f"import os; os.chdir({str(folder)!r})\n{source}")
    return run_program(forks, script, [*EXAMPLES[example], str(steps)], script.with_suffix(".log"), **lone_worker())


def run_training(forks: ForkServer, checkout: Path, training: Training, kill: str, folder: Path, log: Path) -> Any:
    """Start a training with one worker in this folder. Return its ``step_count`` and ``weights``; None if it dies."""
    script = (checkout if training.script.startswith("examples/") else STORED) / training.script
    arguments = [str(folder), kill, str(script), *training.arguments]
    _, _, result = run_program(forks, STORED / "observed.py", arguments, log, **lone_worker()).partition("\nresult: ")
    return json.loads(result.splitlines()[0]) if result else None


def lone_worker() -> dict[str, str]:
    """Return the variables that torchrun gives the only worker of a job."""
    ranks = dict.fromkeys(["RANK", "LOCAL_RANK"], "0")
    sizes = dict.fromkeys(["WORLD_SIZE", "LOCAL_WORLD_SIZE", "GROUP_WORLD_SIZE"], "1")
    master = {"MASTER_ADDR": "127.0.0.1", "MASTER_PORT": str(free_port())}
    return ranks | sizes | master | {"OMP_NUM_THREADS": "1"}  # Accelerate's threads would crawl on a busy machine
