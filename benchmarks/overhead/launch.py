"""What a launch costs: from the command torchrun, with one node on Redis, to the start of its worker.

    python -m benchmarks.overhead.launch [--before CHECKOUT] [--runs 15] [--json]

Each launch is a new process, and the versions take turns. Importing torch takes most of the time and varies most, so
the medians are given with and without it.
"""

from __future__ import annotations

import argparse
import json
import os
import statistics
import subprocess
import sys
import tempfile
import time
from pathlib import Path

from rdzv_redis import RedisServer

from benchmarks.support.checkouts import read_checkout, source_folders

TORCHRUN = """
import time, torch
print(time.time(), flush=True)
from torch.distributed.run import main
main()
"""


def launch(checkout: Path, endpoint: str) -> tuple[float, float]:
    """Return the seconds until the worker runs: from the command, and from the end of ``import torch``."""
    where = ["--nnodes=1", "--rdzv-backend=redis", f"--rdzv-endpoint={endpoint}", f"--rdzv-id={time.time_ns()}"]
    command = [sys.executable, "-c", TORCHRUN, *where, "--local-addr=127.0.0.1", "--no-python", "date", "+%s.%N"]
    environment = {**os.environ, "PYTHONPATH": os.pathsep.join(map(str, source_folders(checkout)))}
    environment.pop("PYTHONDONTWRITEBYTECODE", None)  # pip compiles what it installs
    with tempfile.TemporaryDirectory() as folder:
        began = time.time()
        done = subprocess.run(command, env=environment, cwd=folder, capture_output=True, text=True, check=False)
    if done.returncode:
        sys.exit(f"torchrun failed with {checkout}:\n{done.stderr}")
    imported, started = map(float, done.stdout.split())
    return started - began, started - imported


def main() -> None:
    """Measure, and print a table or JSON."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--before", type=read_checkout, metavar="CHECKOUT", help="also measure another version")
    parser.add_argument("--runs", type=int, default=15)
    parser.add_argument("--json", action="store_true", help="print one JSON value instead of a table")
    given = parser.parse_args()
    checkouts = {"the other checkout": given.before} if given.before else {}
    checkouts["rdzv-core"] = Path(__file__).resolve().parents[2]
    taken: dict[str, list[tuple[float, float]]] = {name: [] for name in checkouts}
    with RedisServer() as server:
        for run in range(given.runs + 1):
            print(f"launch {run} of {given.runs}", file=sys.stderr)
            for name, checkout in checkouts.items():
                taken[name].append(launch(checkout, server.endpoint))
    rows = {}
    for name, times in taken.items():
        whole, after_torch = zip(*times[1:], strict=True)  # the first launch has compiled the sources
        rows[name] = {"all": statistics.median(whole), "after_torch": statistics.median(after_torch)}
    if given.json:
        print(json.dumps(rows))
        return
    print(f"{'seconds':20} {'all':>6} {'after import torch':>19}")
    for name, row in rows.items():
        print(f"{name:20} {row['all']:6.2f} {row['after_torch']:19.3f}")


if __name__ == "__main__":
    main()
