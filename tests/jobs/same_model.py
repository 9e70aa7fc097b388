"""Jobs of ``workers/like_nccl.py``, the faults that strike their nodes, and the model that they must end with."""

from __future__ import annotations

import os
import signal
import tempfile
from contextlib import suppress
from functools import cache
from pathlib import Path
from subprocess import run
from sys import executable

from tests.jobs.launcher import WORKERS, Job, Node


def train(job: Job, steps: int, *arguments: str) -> None:
    """Let the nodes that this job starts from now on run the training."""
    job.worker, job.arguments = "like_nccl", [f"--folder={job.folder}", f"--steps={steps}", *arguments]


@cache
def undisturbed_model(steps: int) -> bytes:
    """Train with one worker, and without a launcher."""
    with tempfile.TemporaryDirectory() as folder:
        alone = {"RANK": "0", "LOCAL_RANK": "0", "WORLD_SIZE": "1", "TORCHELASTIC_RESTART_COUNT": "0"}
        alone |= {"MASTER_ADDR": "", "MASTER_PORT": "", "RDZV_TEST_NODE": "", "RDZV_TEST_PROGRESS": folder}
        command = [
            executable,
            WORKERS / "like_nccl.py",
            f"--folder={folder}",
            f"--steps={steps}",
            "--pace=0",
            "--save=0",
        ]
        run(command, env=os.environ | alone, check=True, timeout=60)
        return Path(folder, "model").read_bytes()


def has_undisturbed_model(job: Job, steps: int) -> bool:
    model = job.folder / "model"
    return model.exists() and model.read_bytes() == undisturbed_model(steps)


def preempt(node: Node) -> None:
    """SIGTERM to all its processes, as from Slurm with proctrack/linuxproc."""
    for pid in (node.process.pid, *node.worker_pids()):
        with suppress(ProcessLookupError):
            os.kill(pid, signal.SIGTERM)


def crash_worker(node: Node) -> None:
    """One of its workers is killed, as by the kernel when memory is short."""
    for pid in node.worker_pids()[:1]:
        with suppress(ProcessLookupError):
            os.kill(pid, signal.SIGKILL)
