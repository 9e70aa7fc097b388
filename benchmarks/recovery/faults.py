"""Sixteen faults on a resumable job of two nodes: does it end with the undisturbed model and status 0, and how soon?

    python -m benchmarks.recovery.faults [--backends folder redis c10d] [--nnodes 1:2] [--before CHECKOUT] [--json]

A host dies, is preempted, its worker crashes, or its launcher freezes for 20 s; in training or in the last save; on
rank 0 or 1. The workers wait as NCCL's do, and have a SIGTERM handler as Lightning's. All options have their defaults,
but for --max-restarts=3. With a fixed size, a host that is gone is replaced at once. ``c10d`` is torch's own.

The seconds run from the end of the fault until all launchers that are left have exited. Launchers are forks of a
process that has imported torch, and the workers need none, so the figures contain no imports.
"""

from __future__ import annotations

import argparse
import itertools
import json
import os
import signal
import sys
import tempfile
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from dataclasses import asdict, dataclass
from pathlib import Path
from unittest import mock

from rdzv_redis import RedisServer

from benchmarks.support.checkouts import read_checkout, source_folders
from rdzv_core.kit.servers import free_port
from tests.jobs.fork_server import ForkServer
from tests.jobs.launcher import Job, Node
from tests.jobs.same_model import crash_worker, has_undisturbed_model, preempt, train

FAULTS = ("dies", "is preempted", "crashes", "freezes")
MOMENTS = {"training": "step", "last save": "saves"}
"""Each with the event of a worker that begins it."""

STEPS, STRUCK_AT = 60, 25
FROZEN, SOON, PATIENCE = 20.0, 20.0, 75.0
VERDICTS = (f"undisturbed model, status 0, within {SOON:g} s", "right, but later", "wrong status or model, or no end")


@dataclass(frozen=True, kw_only=True)
class Result:
    backend: str
    fault: str
    moment: str
    rank: int
    statuses: list[int | None]
    has_model: bool
    seconds: float

    @property
    def verdict(self) -> str:
        is_right = self.has_model and set(self.statuses) == {0}
        return VERDICTS[2 if not is_right else self.seconds > SOON]


def start(job: Job, name: str) -> Node:
    """Start a host with an address of its own. torch's c10d has its store in the first one."""
    number = len(job.nodes) + 1
    job.local_addr = f"127.0.0.{number}"
    job.conf = {"is_host": number == 1} if job.backend == "c10d" else {}
    return job.start(name)


def strike(job: Job, victim: Node, fault: str) -> list[Node]:
    """Return the nodes that must bring the job to its end."""
    if fault == "crashes":
        crash_worker(victim)
    elif fault == "freezes":
        victim.signal(signal.SIGSTOP)
        time.sleep(FROZEN)
        victim.signal(signal.SIGCONT)
    else:
        victim.kill() if fault == "dies" else preempt(victim)
        if ":" not in job.nnodes:
            start(job, "replacement")
        return [node for node in job.nodes.values() if node is not victim]
    return list(job.nodes.values())


def play(job: Job, fault: str, moment: str, rank: int) -> Result:
    train(job, STEPS, "--pace=0.05", "--save=3", "--linger=1")
    nodes = [start(job, name) for name in "ab"]
    count = STRUCK_AT if moment == "training" else 1
    job.wait(lambda: all(len(node.progress(MOMENTS[moment])) >= count for node in nodes), moment)
    if moment == "last save" and rank == 0:
        time.sleep(2)  # rank 1 has finished by then
    staying = strike(job, next(node for node in nodes if node.progress("begun")[0]["rank"] == rank), fault)
    began = time.monotonic()
    while None in (statuses := [node.process.poll() for node in staying]) and time.monotonic() < began + PATIENCE:
        time.sleep(0.05)
    scene = {"backend": job.backend, "fault": fault, "moment": moment, "rank": rank}
    seconds = round(time.monotonic() - began, 1)
    return Result(**scene, statuses=statuses, has_model=has_undisturbed_model(job, STEPS), seconds=seconds)


def table(results: list[Result]) -> str:
    lines = [f"| of 16 faults | {' | '.join(VERDICTS)} | slowest right one |", "|---" * 5 + "|"]
    for backend, group in itertools.groupby(results, lambda result: result.backend):
        own = list(group)
        counts = Counter(result.verdict for result in own)
        slowest = max((result.seconds for result in own if result.verdict != VERDICTS[2]), default=0)
        lines.append(f"| {backend} | {' | '.join(str(counts[verdict]) for verdict in VERDICTS)} | {slowest} s |")
    return "\n".join(lines)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument(
        "--backends", nargs="+", choices=["folder", "redis", "c10d"], default=["folder", "redis", "c10d"]
    )
    parser.add_argument("--nnodes", choices=["2", "1:2"], default="2")
    parser.add_argument("--before", type=read_checkout, metavar="CHECKOUT", help="measure another version instead")
    parser.add_argument("--jobs", type=int, default=4, help="so many run side by side; they mostly wait")
    parser.add_argument("--json", action="store_true")
    given = parser.parse_args()
    with ExitStack() as stack:
        if given.before:
            path = os.pathsep.join(map(str, source_folders(given.before)))
            stack.enter_context(mock.patch.dict(os.environ, PYTHONPATH=path))
        redis, forks = stack.enter_context(RedisServer()), stack.enter_context(ForkServer())
        forks.warm_up()  # in this thread: it ends with the one that starts it

        def measure(scene: tuple[str, str, str, int]) -> Result:
            backend, *fault = scene
            with tempfile.TemporaryDirectory() as folder:
                endpoint = {"folder": f"{folder}/rdzv", "redis": redis.endpoint}.get(
                    backend, f"127.0.0.1:{free_port()}"
                )
                where = {"folder": Path(folder), "backend": backend, "endpoint": endpoint, "fork_server": forks}
                with Job(**where, nnodes=given.nnodes, max_restarts=3) as job:
                    result = play(job, *fault)
            print(
                f"{backend}: rank {result.rank} {result.fault} in {result.moment}: statuses {result.statuses}, "
                f"{'the' if result.has_model else 'NOT the'} model, {result.seconds} s",
                file=sys.stderr,
            )
            return result

        with ThreadPoolExecutor(given.jobs) as pool:
            results = list(pool.map(measure, itertools.product(given.backends, FAULTS, MOMENTS, (0, 1))))
    print(json.dumps([asdict(result) for result in results]) if given.json else table(results))


if __name__ == "__main__":
    main()
