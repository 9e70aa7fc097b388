"""How soon a job has workers again after it has ended, failed, or lost nodes, on each backend with default options.

    python -m benchmarks.recovery.endings --backends redis etcd-v3 rdzv-c10d c10d --runs 5 [--json]

``c10d`` is torch's own. All launchers run on this machine, and are forks of one process that has imported torch, so
the figures do not contain the seconds that this import takes. next_step.py measures what a user waits for.
"""

from __future__ import annotations

import argparse
import json
import socket
import statistics
import sys
import tempfile
import time
import uuid
from collections.abc import Callable
from contextlib import ExitStack, suppress
from pathlib import Path

from rdzv_etcd import EtcdServer
from rdzv_redis import RedisServer

from rdzv_core.kit.servers import free_port
from tests.jobs.fork_server import ForkServer
from tests.jobs.launcher import PATIENCE, Job, MakeJob
from tests.jobs.looking import wait_for_world

SERVERS = {"redis": RedisServer, "etcd-v3": EtcdServer}
"""The backends that need one; the others have their store in a launcher."""


def start(job: Job, *names: str) -> float:
    """Start these nodes; return the seconds until all of them train. A store in a launcher is in that of the first."""
    began = time.monotonic()
    job.start(names[0])
    host, _, port = job.endpoint.rpartition(":")

    def store_is_there() -> bool:
        with suppress(OSError), socket.create_connection((host, int(port)), timeout=1.0):
            return True
        return False

    job.wait(store_is_there, "the store")
    for name in names[1:]:
        job.start(name)
    wait_for_world(job, len(names), *names)
    return time.monotonic() - began


def first_start(make: MakeJob) -> float:
    """A first start of two nodes"""
    return start(make("2"), "a", "b")


def again(make: MakeJob) -> float:
    """The same command again, after the job ended well"""
    ended = make("2", arguments=["--steps=3"])
    start(ended, "a", "b")
    ended.expect_to_end_well()
    return start(make("2"), "a", "b")


def all_killed(make: MakeJob) -> float:
    """The same command again, after SIGKILL of all"""
    killed = make("2")
    start(killed, "a", "b")
    for node in killed.nodes.values():
        node.kill()
    return start(make("2"), "a", "b")


def one_killed(make: MakeJob, worker: str = "all_reduce") -> float:
    """SIGKILL of one node of three, until the others have new workers"""
    job = make("2:3", worker=worker, max_restarts=3)
    start(job, "a", "b", "c")
    job.nodes["c"].kill()
    began = time.monotonic()
    wait_for_world(job, 2, "a", "b")
    return time.monotonic() - began


def one_killed_unnoticed(make: MakeJob) -> float:
    """The same, if their workers do not fail but hang"""
    return one_killed(make, worker="alone")


def failed_for_good(make: MakeJob) -> float:
    """One node fails with no restart left, until all launchers have ended; the other workers never end"""
    job = make("3")
    job.start("a")
    job.start("b")
    job.start("c", "--fail-at=20")
    job.wait(lambda: "has failed" in job.nodes["c"].log() or job.nodes["c"].process.poll() is not None, "the failure")
    began = time.monotonic()
    job.statuses()
    return time.monotonic() - began


CASES: tuple[Callable[[MakeJob], float], ...] = (
    first_start,
    again,
    all_killed,
    one_killed,
    one_killed_unnoticed,
    failed_for_good,
)


def measure(case: Callable[[MakeJob], float], backend: str, endpoint: str | None, fork_server: ForkServer) -> float:
    """Return the seconds that one run of a case took; infinite if a wait in it was in vain."""
    settings = {"run_id": f"recovery-{uuid.uuid4().hex[:8]}", "endpoint": endpoint or f"127.0.0.1:{free_port()}"}
    with tempfile.TemporaryDirectory() as folder, ExitStack() as jobs:

        def make(nnodes: str, **more: object) -> Job:
            job = Job(
                folder=Path(tempfile.mkdtemp(dir=folder)),
                backend=backend,
                nnodes=nnodes,
                fork_server=fork_server,
                **{"worker": "alone", "conf": {}, **settings, **more},
            )
            return jobs.enter_context(job)

        try:
            return case(make)
        except AssertionError:
            return float("inf")


def show(seconds: float) -> str:
    return f"{seconds:.1f} s" if seconds < PATIENCE else f"not within {PATIENCE:.0f} s"


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--backends", nargs="+", default=["redis", "etcd-v3", "rdzv-c10d", "c10d"])
    parser.add_argument("--cases", nargs="+", default=[case.__name__ for case in CASES])
    parser.add_argument("--runs", type=int, default=5, help="the table shows the median")
    parser.add_argument("--json", action="store_true")
    arguments = parser.parse_args()
    cases = [case for case in CASES if case.__name__ in arguments.cases]
    times: dict[str, dict[str, list[float]]] = {case.__name__: {} for case in cases}
    with ExitStack() as stack:
        fork_server = stack.enter_context(ForkServer())
        endpoints = {b: stack.enter_context(SERVERS[b]()).endpoint for b in arguments.backends if b in SERVERS}
        fork_server.warm_up()
        for case in cases:
            for backend in arguments.backends:
                endpoint = endpoints.get(backend)
                taken = [measure(case, backend, endpoint, fork_server) for _ in range(arguments.runs)]
                times[case.__name__][backend] = taken
                print(f"{case.__name__}, {backend}: {', '.join(map(show, taken))}", file=sys.stderr, flush=True)
    if arguments.json:
        print(json.dumps(times))
        return
    print(f"| median of {arguments.runs} | " + " | ".join(arguments.backends) + " |")
    print("|---" * (len(arguments.backends) + 1) + "|")
    for case in cases:
        medians = [show(statistics.median(taken)) for taken in times[case.__name__].values()]
        print(f"| {case.__doc__} | " + " | ".join(medians) + " |")


if __name__ == "__main__":
    main()
