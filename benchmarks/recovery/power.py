"""How soon a host without power is missed, and whether a stall of the network restarts a job. Needs root.

    python -m benchmarks.recovery.power --runs 3 --stall 4 [--delay 0.15] [--json]

Three real launchers with default options meet on Redis, each in a network namespace. The switch then loses all packets
of one host: for good, or for some seconds. With ``peer_connections=false`` only the TTL decides. With ``--delay``,
a proxy on the store's host makes each answer so many seconds late.
"""

from __future__ import annotations

import argparse
import json
import re
import statistics
import sys
import tempfile
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from tests.jobs.fork_server import ForkServer
from tests.jobs.lan import Host, Lan
from tests.jobs.launcher import Job
from tests.jobs.queries import wait_for_world

NODES = ("gpu-a", "gpu-b", "gpu-c")
VICTIMS = {"rank 0": "gpu-a", "rank 2": "gpu-c"}
SETTINGS = {"default": {}, "peer_connections=false": {"peer_connections": "false"}}
TOLD = "Restarting the workers"
AFTER_STALL = 6.0
"""Seconds in which a restart would show."""
PROXY = """
import signal, socket, sys
from rdzv_testing import proxy
proxy._listen = lambda: socket.create_server((sys.argv[1], 0))
with proxy.FaultProxy(sys.argv[1], int(sys.argv[2])) as slow:
    slow.delay = float(sys.argv[3]) / 2
    print(slow.port, flush=True)
    signal.pause()
"""


@contextmanager
def delayed(host: Host, endpoint: str, seconds: float) -> Iterator[str]:
    """Yield the endpoint of a proxy on the host that delays each answer of its server."""
    if not seconds:
        yield endpoint
        return
    port = re.search(r":(\d+)(?:/|$)", endpoint)[1]
    with host.start(sys.executable, "-c", PROXY, host.address, port, str(seconds)) as proxy:
        try:
            yield endpoint.replace(f"{host.address}:{port}", f"{host.address}:{int(proxy.stdout.readline())}")
        finally:
            proxy.terminate()


@contextmanager
def training(fork_server: ForkServer, conf: dict[str, str], seconds: float, delay: float) -> Iterator[tuple[Lan, Job]]:
    """A job that has trained for so many seconds. Its workers do not notice a lost node by themselves."""
    with (
        tempfile.TemporaryDirectory() as folder,
        Lan(Path(folder), *NODES, "store") as lan,
        lan.hosts["store"].serve("rdzv_redis.server") as server,
        delayed(lan.hosts["store"], server, delay) as endpoint,
        Job(
            folder=Path(folder),
            backend="redis",
            endpoint=endpoint,
            nnodes="2:3",
            worker="alone",
            conf=conf,
            local_addr=None,
            max_restarts=3,
            fork_server=fork_server,
        ) as job,
    ):
        for name in NODES:
            job.start(name, **lan.hosts[name].environment)
        wait_for_world(job, 3, *NODES)
        job.let_pass(seconds)
        yield lan, job


def count_restarts(lan: Lan, job: Job, victim: str, seconds: float) -> int:
    """Stall a host; return how often a node restarted."""
    lan.stall(lan.hosts[victim])
    job.let_pass(seconds)
    lan.stall(lan.hosts[victim], stalls=False)
    job.let_pass(AFTER_STALL)
    wait_for_world(job, 3, *NODES)
    return max(node.lives() for node in job.nodes.values()) - 1


def time_loss(lan: Lan, job: Job, victim: str) -> float:
    """Cut a host off; return the seconds until the others are told. They must then train without it."""
    told = {name: job.nodes[name].log().count(TOLD) for name in NODES if name != victim}
    lan.stall(lan.hosts[victim])
    began = time.monotonic()
    job.wait(lambda: all(job.nodes[name].log().count(TOLD) > before for name, before in told.items()), "the news")
    seconds = time.monotonic() - began
    wait_for_world(job, 2, *told)
    return seconds


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--runs", type=int, default=3)
    parser.add_argument("--stall", type=float, default=4.0, help="seconds")
    parser.add_argument("--delay", type=float, default=0.0, help="seconds for each answer of the store")
    parser.add_argument("--settings", nargs="+", choices=SETTINGS, default=[*SETTINGS])
    parser.add_argument("--json", action="store_true")
    given = parser.parse_args()
    results = []
    with ForkServer() as fork_server:
        for setting in given.settings:
            for role, victim in VICTIMS.items():
                restarts, seconds = 0, []
                for run in range(given.runs):  # each at another moment between two keep-alives
                    with training(fork_server, SETTINGS[setting], 2 + run / given.runs, given.delay) as (lan, job):
                        restarts += count_restarts(lan, job, victim, given.stall)
                        job.let_pass(run / given.runs)
                        seconds.append(round(time_loss(lan, job, victim), 2))
                    print(f"{setting}, {role}: {seconds[-1]} s, {restarts} restarts", file=sys.stderr, flush=True)
                results.append({"setting": setting, "host": role, "seconds": seconds, "restarts": restarts})
    if given.json:
        print(json.dumps(results))
        return
    print(f"| options | host | the others are told, median | slowest | restarts in stalls of {given.stall:g} s |")
    print("|---|---|---|---|---|")
    for row in results:
        times = f"{statistics.median(row['seconds']):.1f} s | {max(row['seconds']):.1f} s"
        print(f"| {row['setting']} | {row['host']} | {times} | {row['restarts']} |")


if __name__ == "__main__":
    main()
