"""What ``worker.progress()`` costs, and how soon a job trains again after a hang.

    python -m benchmarks.hangs.progress --runs 5 [--json]

Each figure is the median of the runs. The workers of the hang are forks of their launchers, so that figure does not
contain the time to import torch.
"""

from __future__ import annotations

import argparse
import json
import os
import signal
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable
from functools import partial
from pathlib import Path

from rdzv_redis import RedisServer

from tests.jobs.fork_server import ForkServer
from tests.jobs.launcher import Job
from tests.jobs.looking import steps_in

STALL_TIMEOUT = 3
CALLS = """
import time, timeit
from rdzv_core import worker
print(1000 * timeit.timeit("worker.progress(4210)", timer=time.process_time, number=1_000_000, globals=globals()))
"""


def torchrun(endpoint: str, folder: Path, *program: str) -> str:
    """Run one worker, and return what it prints."""
    where = ["--rdzv-backend=redis", f"--rdzv-endpoint={endpoint}", f"--rdzv-id={folder.name}"]
    command = [sys.executable, "-m", "torch.distributed.run", *where, "--rdzv-conf=stall_timeout=60", *program]
    return subprocess.run(command, cwd=folder, check=True, capture_output=True, text=True).stdout


def call(endpoint: str, folder: Path) -> float:
    """Return the nanoseconds of CPU time for one call under a launcher."""
    (folder / "calls.py").write_text(CALLS)
    return float(torchrun(endpoint, folder, "calls.py"))


def hang(endpoint: str, folder: Path, *, forks: ForkServer) -> float:
    """Stop one of three workers. Return the seconds beyond ``stall_timeout`` until all train again."""
    with Job(folder=folder, backend="redis", endpoint=endpoint, nnodes="3", worker="resume", fork_server=forks) as job:
        job.conf = {"stall_timeout": STALL_TIMEOUT}
        nodes = [job.start(name, f"--until={folder / 'end'}") for name in "abc"]
        job.wait(lambda: all(steps_in(node, 0) > 3 for node in nodes), "some steps")
        os.kill(nodes[-1].worker_pids()[0], signal.SIGSTOP)
        stopped_at = time.monotonic()
        job.wait(lambda: all(steps_in(node, 1) for node in nodes), "steps in a new round")
        return time.monotonic() - stopped_at - STALL_TIMEOUT


def main() -> None:
    """Measure all figures in turn, so that a busy machine changes them alike."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--runs", type=int, default=5)
    parser.add_argument("--json", action="store_true")
    arguments = parser.parse_args()
    with RedisServer() as server, ForkServer() as forks:
        measures: dict[str, Callable[[str, Path], float]] = {
            "one call, in ns": call,
            "s after stall_timeout until all train": partial(hang, forks=forks),
        }
        figures: dict[str, list[float]] = {name: [] for name in measures}
        for run in range(arguments.runs):
            print(f"Run {run + 1} of {arguments.runs}", file=sys.stderr)
            for name, measure in measures.items():
                with tempfile.TemporaryDirectory() as folder:
                    figures[name].append(measure(server.endpoint, Path(folder)))
    if arguments.json:
        print(json.dumps(figures))
        return
    for name, values in figures.items():
        print(f"{name:40}{statistics.median(values):8.1f}  ({min(values):.1f} to {max(values):.1f})")


if __name__ == "__main__":
    main()
