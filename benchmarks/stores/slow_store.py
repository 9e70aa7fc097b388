"""The time that nodes need to meet, against the delay of the store. All options are the defaults.

    python -m benchmarks.stores.slow_store [--nodes 3] [--delays 0 1 2] [--stores redis] [--chart SVG]

Each request and each answer is held back for half of the delay. For Redis and etcd, a proxy does that. For a folder,
each node has a FUSE mount of its own; this needs root and Debian's package python3-fusepy. In `folder` the renames are
slow, and each write has one. In `folder-all` so are all calls that list, open, create or delete. The nodes are handlers
in one process.

For Redis and etcd it also counts the serial calls of a round, connecting included: the seconds that a delay of 1 s
adds. The server has been used before, and keep-alives are so rare that none falls into the round.
"""

from __future__ import annotations

import argparse
import importlib
import logging
import subprocess
import tempfile
import time
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from functools import partial
from pathlib import Path

from rdzv_etcd.server import EtcdServer
from rdzv_redis import RedisServer
from rdzv_testing.proxy import FaultProxy
from rdzv_testing.suite import eventually

from benchmarks.support.chart import lines
from rdzv_core import RendezvousError, RendezvousParameters
from rdzv_core.kit.servers import DevServer
from rdzv_core.registry import get_rendezvous_handler

SERVERS = {"redis": RedisServer, "etcd-v3": EtcdServer}
SLOW_CALLS = {
    "folder": ["rename"],
    "folder-all": ["rename", "readdir", "open", "create", "mkdir", "rmdir", "unlink"],
}


@dataclass(frozen=True, kw_only=True)
class Way:
    """How the nodes of one job reach a slow store."""

    backend: str
    endpoints: Sequence[str]
    """One for each node."""
    end_delay: Callable[[], int | None]
    """Makes the store fast, and returns the connections that were made so far."""


@contextmanager
def behind_proxy(backend: str, server: DevServer, nodes: int, delay: float) -> Iterator[Way]:
    """Delay a server."""
    with FaultProxy(server.host, server.port) as proxy:
        proxy.delay = delay / 2

        def end_delay() -> int:
            made, proxy.delay = proxy.connections, 0.0
            return made

        yield Way(backend=backend, endpoints=[proxy.endpoint] * nodes, end_delay=end_delay)


@contextmanager
def behind_mounts(calls: Sequence[str], nodes: int, delay: float) -> Iterator[Way]:
    """Delay these calls to a new folder."""
    with ExitStack() as stack:
        root = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        disk, points = root / "disk", [root / str(node) for node in range(nodes)]
        disk.mkdir()
        (disk / "slow").touch()
        for point in points:
            point.mkdir()
            script = Path(__file__).parents[1] / "support/slow_mount.py"
            program = ["/usr/bin/python3", "-I", script, disk, point, str(delay)]
            stack.callback(stack.enter_context(subprocess.Popen([*program, *calls])).terminate)
            eventually("the folder is mounted, which needs root and python3-fusepy", point.is_mount)
        yield Way(backend="folder", endpoints=[f"{point}/rdzv" for point in points], end_delay=(disk / "slow").unlink)


def meet(way: Way, run_id: str, **options: float) -> tuple[float | None, int | None]:
    """Return the seconds to meet, or None if the nodes have given up; and their connections."""
    nodes, seconds = len(way.endpoints), None
    handlers = [
        get_rendezvous_handler(
            RendezvousParameters(way.backend, endpoint, run_id, nodes, nodes, "127.0.0.1", **options)
        )
        for endpoint in way.endpoints
    ]
    with ThreadPoolExecutor(nodes) as threads:
        began = time.monotonic()
        try:
            list(threads.map(lambda handler: handler.next_rendezvous(), handlers))
            seconds = time.monotonic() - began
        except RendezvousError:
            pass
        connections = way.end_delay()
        list(threads.map(lambda handler: handler.shutdown(), handlers))
    return seconds, connections


def count_serial_calls(store: str, nodes: int) -> int:
    """Return how many calls a round needs one after the other."""
    seconds = []
    with SERVERS[store]() as server:
        for run, delay in enumerate([0.0, 0.0, 1.0]):  # the first one loads the server's scripts
            with behind_proxy(store, server, nodes, delay) as way:
                seconds.append(meet(way, f"serial-{run}", keep_alive_interval=120)[0])
    return round(seconds[2] - seconds[1])


def measure(store: str, given: argparse.Namespace) -> dict[float, float | None]:
    """Print a line of the table for each delay. They run at the same time, because they mostly wait."""
    with ExitStack() as stack:
        if store in SERVERS:
            slow = partial(behind_proxy, store, stack.enter_context(SERVERS[store]()))
        else:
            slow = partial(behind_mounts, SLOW_CALLS[store])
        ways = {delay: stack.enter_context(slow(given.nodes, delay)) for delay in given.delays}
        threads = stack.enter_context(ThreadPoolExecutor(len(ways)))
        results = {
            delay: threads.submit(meet, way, f"slow-{delay}", join_timeout=given.limit) for delay, way in ways.items()
        }
        for delay, result in results.items():
            seconds, connections = result.result()
            took = f"over {given.limit:g}" if seconds is None else f"{seconds:.1f}"
            print(f"| {store} | {delay:g} | {took} | {'' if connections is None else connections} |", flush=True)
    return {delay: result.result()[0] for delay, result in results.items()}


def main() -> None:
    """Print the table, and draw the chart."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--nodes", type=int, default=3)
    parser.add_argument("--delays", type=float, nargs="+", default=[0, 0.5, 1, 1.5, 2, 2.5, 3, 3.5, 4])
    parser.add_argument("--stores", nargs="+", choices=[*SERVERS, *SLOW_CALLS], default=[*SERVERS, "folder"])
    parser.add_argument("--limit", type=float, default=180, help="seconds after which the nodes give up")
    parser.add_argument("--chart", type=Path, default=Path("build/slow-stores.svg"), help="default: %(default)s")
    given = parser.parse_args()
    importlib.import_module("torch.distributed")  # not in the measured time
    logging.disable(logging.WARNING)
    for store in filter(SERVERS.__contains__, given.stores):
        print(f"{store}: a round needs {count_serial_calls(store, given.nodes)} serial calls", flush=True)
    print(f"\n| store | delay (s) | time to meet (s) | connections of {given.nodes} nodes |\n|---|---|---|---|")
    times = {store: measure(store, given) for store in given.stores}
    title = f"Seconds until {given.nodes} nodes have met"
    given.chart.parent.mkdir(parents=True, exist_ok=True)
    given.chart.write_text(lines(title, times, "delay of the store (s)"))


if __name__ == "__main__":
    main()
