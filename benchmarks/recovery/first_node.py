"""Seconds from the loss of the first node to the next round, with Redis and without a server. Needs root.

    python -m benchmarks.recovery.first_node --runs 3 [--stores redis folder] [--json]

Three real launchers with default options train over gloo, each in a network namespace, with ``--nnodes=2:3``. The first
one leads, is rank 0, and hosts the store if a node does. Folder and file are local. The stores are measured at
the same time, and each run loses the node at another moment between two keep-alives.
"""

from __future__ import annotations

import argparse
import json
import os
import signal
import statistics
import sys
import tempfile
import time
from collections.abc import Iterator
from concurrent.futures import ProcessPoolExecutor
from contextlib import ExitStack, contextmanager
from functools import partial
from pathlib import Path

from tests.jobs.fork_server import ForkServer
from tests.jobs.lan import Lan
from tests.jobs.launcher import PATIENCE, Job
from tests.jobs.looking import wait_for_world, work_in_one_round

NODES = FIRST, *OTHERS = ("gpu-a", "gpu-b", "gpu-c")
STORES = {"redis": "Redis", "folder": "`folder`", "file": "`store_type=file`", "list": "list of hosts"}
LOSSES = ("is killed", "loses power", "hangs")
INTERVAL, TTL = 5.0, 15.0
"""The defaults. In its first TTL, a node takes no silent one for dead."""


@contextmanager
def training(fork_server: ForkServer, store: str) -> Iterator[tuple[Lan, Job]]:
    with ExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        lan = stack.enter_context(Lan(folder, *NODES, "store"))
        endpoint = str(folder / "rdzv")
        if store == "redis":
            endpoint = stack.enter_context(lan.hosts["store"].serve("rdzv_redis.server"))
        elif store == "list":
            endpoint = ",".join(f"{name}:29400" for name in NODES)
        job = Job(
            folder=folder,
            backend=store if store in ("redis", "folder") else "rdzv-c10d",
            endpoint=endpoint,
            nnodes="2:3",
            arguments=["--pace=0.3"],
            conf={"store_type": "file"} if store == "file" else {},
            local_addr=None,
            max_restarts=9,
            fork_server=fork_server,
        )
        stack.enter_context(job)
        for name in NODES:
            (own := folder / f"tmp-{name}").mkdir()
            job.start(name, TMPDIR=str(own), **lan.hosts[name].environment)
            job.wait(lambda: "1 of at least 2" in job.nodes[FIRST].log(), "the first node")
        wait_for_world(job, 3, *NODES)
        yield lan, job


def time_loss(lan: Lan, job: Job, loss: str) -> float | None:
    """Return the seconds until the workers of the others have started in a round of two; None if they never do."""
    first = job.nodes[FIRST]
    if loss == "loses power":
        lan.stall(lan.hosts[FIRST])
    began = time.monotonic()
    for pid in (first.process.pid, *first.worker_pids()):
        os.kill(pid, signal.SIGSTOP if loss == "hangs" else signal.SIGKILL)
    while not work_in_one_round([job.nodes[name] for name in OTHERS]):
        if time.monotonic() - began > PATIENCE:
            return None
        time.sleep(0.05)
    seconds = time.monotonic() - began
    wait_for_world(job, 2, *OTHERS)
    return round(seconds, 2)


def measure(runs: int, store: str) -> dict[str, list[float | None]]:
    results: dict[str, list[float | None]] = {loss: [] for loss in LOSSES}
    with ForkServer() as fork_server:
        for run in range(runs):
            for loss, seconds in results.items():
                with training(fork_server, store) as (lan, job):
                    job.let_pass(TTL + INTERVAL * run / runs)
                    seconds.append(time_loss(lan, job, loss))
                print(f"{store}, the first node {loss}: {seconds[-1]} s", file=sys.stderr, flush=True)
    return results


def describe(seconds: list[float | None]) -> str:
    if None in seconds:
        return f"no round in {PATIENCE:g} s in {seconds.count(None)} of {len(seconds)} runs"
    return f"{statistics.median(seconds):.1f}"


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--runs", type=int, default=3)
    parser.add_argument("--stores", nargs="+", choices=STORES, default=[*STORES])
    parser.add_argument("--json", action="store_true")
    given = parser.parse_args()
    with ProcessPoolExecutor(len(given.stores)) as pool:
        results = dict(zip(given.stores, pool.map(partial(measure, given.runs), given.stores), strict=True))
    if given.json:
        print(json.dumps(results))
        return
    print(f"| the first node | {' | '.join(STORES[store] for store in results)} |\n|{'---|' * (len(results) + 1)}")
    for loss in LOSSES:
        print(f"| {loss} | {' | '.join(describe(result[loss]) for result in results.values())} |")


if __name__ == "__main__":
    main()
