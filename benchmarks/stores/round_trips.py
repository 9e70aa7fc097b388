"""Counts the serial round trips to a distant store: for a first round, a restart and the end. Ours beside torch's.

    python -m benchmarks.stores.round_trips [--nodes 4] [--latency 0.25] [--runs 3] [--backends redis c10d]

A proxy delays all data between the nodes and the store, and finds the longest chain of requests and answers. A request
follows every answer that its node has received, and an answer follows every request that the store has received. A new
connection costs one round trip. Computing and sleeping add no link to a chain, but keep-alives and polls can.

The nodes are handlers with the default options, each in its own process. They reach each other without a delay.
The first round includes connecting. In the restart, one node joins again, and the others follow when they notice it.
At the end, all call `shutdown()`. What torchrun itself sends to a store, such as its exit barrier, is not counted.
"""

from __future__ import annotations

import argparse
import logging
import multiprocessing
import statistics
import time
from collections.abc import Callable, Sequence
from concurrent.futures import Executor, ProcessPoolExecutor, ThreadPoolExecutor
from contextlib import ExitStack
from dataclasses import dataclass
from functools import partial
from typing import Any

from rdzv_c10d import C10dServer
from rdzv_etcd.server import EtcdServer
from rdzv_redis import RedisServer
from torch.distributed.elastic import rendezvous as torch_rendezvous
from torch.distributed.elastic.rendezvous import c10d_rendezvous_backend, dynamic_rendezvous, etcd_rendezvous_backend

from benchmarks.rounds.beside_torch import leave_the_network
from benchmarks.support.counting_proxy import CountingProxy, Party
from rdzv_core import RendezvousParameters
from rdzv_core.kit.servers import DevServer
from rdzv_core.registry import get_rendezvous_handler

PHASES = ("first round", "restart", "end")
MONITOR_INTERVAL = 0.1
"""Seconds between two calls of ``num_nodes_waiting()``, as in torchrun."""
ROUND_TRIPS_OF_TRAINING = 20
"""The pause after a round. What the nodes still send for that round must not count for the next phase."""
LONGEST_WAIT = 300.0
"""Seconds after which a node stops waiting for the others."""


def our_handler(backend: str, endpoint: str, run_id: str, nodes: int, **options: Any) -> Any:
    """Create a handler of ours. It leaves no lock file behind."""
    parameters = RendezvousParameters(backend, endpoint, run_id, nodes, nodes, "127.0.0.1", lock_files=False, **options)
    return get_rendezvous_handler(parameters)


def torch_handler(module: Any, endpoint: str, run_id: str, nodes: int, **options: Any) -> Any:
    """Create a handler of torch's, on the backend in ``module``."""
    parameters = torch_rendezvous.RendezvousParameters("torch", endpoint, run_id, nodes, nodes, "127.0.0.1", **options)
    backend, store = module.create_backend(parameters)
    return dynamic_rendezvous.create_handler(store, backend, parameters)


@dataclass(frozen=True, kw_only=True)
class Backend:
    """One row of the table."""

    server: Callable[[], DevServer]
    create_handler: Callable[[str, str, int], Any]
    """Takes the endpoint, the run id and the number of nodes."""


BACKENDS = {
    "redis": Backend(server=RedisServer, create_handler=partial(our_handler, "redis")),
    "etcd-v3": Backend(server=EtcdServer, create_handler=partial(our_handler, "etcd-v3")),
    "rdzv-etcd-v2": Backend(server=EtcdServer, create_handler=partial(our_handler, "etcd-v2")),
    "rdzv-c10d": Backend(server=C10dServer, create_handler=partial(our_handler, "c10d", is_host=False)),
    "c10d": Backend(server=C10dServer, create_handler=partial(torch_handler, c10d_rendezvous_backend, is_host=False)),
    "etcd-v2": Backend(server=EtcdServer, create_handler=partial(torch_handler, etcd_rendezvous_backend)),
}
"""By their names in torchrun. The last two are torch's."""


_handlers: dict[str, Any] = {}
"""In the process of a node: its handler for each run id."""


def meet(name: str, endpoint: str, run_id: str, nodes: int) -> None:
    """On a node: connect, and join the first round."""
    logging.disable(logging.WARNING)
    _handlers[run_id] = BACKENDS[name].create_handler(endpoint, run_id, nodes)
    _handlers[run_id].next_rendezvous()


def restart(run_id: str, *, has_failed: bool) -> None:
    """On a node: join the next round. A healthy node first polls as torchrun does, until another node waits."""
    handler = _handlers[run_id]
    deadline = time.monotonic() + LONGEST_WAIT
    while not has_failed and not handler.num_nodes_waiting():
        if time.monotonic() > deadline:
            raise TimeoutError(f"A node has not noticed the restart within {LONGEST_WAIT:g} s.")
        time.sleep(MONITOR_INTERVAL)

    handler.next_rendezvous()


def end(run_id: str) -> None:
    """On a node: end the job."""
    is_confirmed = _handlers.pop(run_id).shutdown()
    if not is_confirmed:
        raise TimeoutError("The store has not confirmed the end of the job, so its count would be too low.")


def count_phase(proxy: CountingProxy, processes: Sequence[Executor], steps: Sequence[Callable[[], None]]) -> int:
    """Let each node take its step. Return the longest chain that has reached a node by the end of its step."""

    def chain_after_step(node: Party, process: Executor, step: Callable[[], None]) -> int:
        process.submit(step).result()
        return node.chain

    before = proxy.level_chains()
    with ThreadPoolExecutor(len(steps)) as threads:
        return max(threads.map(chain_after_step, proxy.nodes, processes, steps)) - before


def count_job(name: str, store_port: int, processes: Sequence[Executor], run_id: str, latency: float) -> list[int]:
    """Run one job with a node in each process, and return the serial round trips of each phase."""
    nodes = len(processes)
    proxy = CountingProxy(store_port, nodes, latency)
    with proxy.serving() as endpoints:
        meetings = [partial(meet, name, endpoint, run_id, nodes) for endpoint in endpoints]
        counts = [count_phase(proxy, processes, meetings)]
        time.sleep(ROUND_TRIPS_OF_TRAINING * latency)

        restarts = [partial(restart, run_id, has_failed=node == 0) for node in range(nodes)]
        counts.append(count_phase(proxy, processes, restarts))
        time.sleep(ROUND_TRIPS_OF_TRAINING * latency)

        counts.append(count_phase(proxy, processes, [partial(end, run_id)] * nodes))
    return counts


def table_row(name: str, store_port: int, given: argparse.Namespace) -> str:
    """Run the jobs of one backend, and return the median and the range of each phase."""
    context = multiprocessing.get_context("forkserver")
    with ExitStack() as stack:
        # In one process, the nodes of rdzv-c10d would connect one after the other.
        processes = [stack.enter_context(ProcessPoolExecutor(1, context)) for _ in range(given.nodes)]

        # These jobs load the imports and Redis's scripts. Each has one node, because a node that waits for the first
        # key of torch's EtcdStore can miss that key.
        for index, process in enumerate(processes):
            count_job(name, store_port, [process], f"warm-up-{index}", latency=0)

        runs = [count_job(name, store_port, processes, f"run-{run}", given.latency) for run in range(given.runs)]

    cells = [f"{statistics.median(phase):g} ({min(phase)} to {max(phase)})" for phase in zip(*runs, strict=True)]
    return f"| {name} | {' | '.join(cells)} |"


def main() -> None:
    """Print the table."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--nodes", type=int, default=4)
    parser.add_argument("--latency", type=float, default=0.25, help="seconds for one round trip")
    parser.add_argument("--runs", type=int, default=3)
    parser.add_argument("--backends", nargs="+", choices=BACKENDS, default=list(BACKENDS))
    given = parser.parse_args()
    leave_the_network()
    multiprocessing.set_forkserver_preload([torch_rendezvous.__name__])  # so all nodes share one import of torch

    print(f"| backend | {' | '.join(PHASES)} |\n|---|---|---|---|", flush=True)
    with ExitStack() as stack:
        ports = [stack.enter_context(BACKENDS[name].server()).port for name in given.backends]
        # The backends run at the same time, because they mostly wait.
        threads = stack.enter_context(ThreadPoolExecutor(len(ports)))
        for row in threads.map(partial(table_row, given=given), given.backends, ports):
            print(row, flush=True)


if __name__ == "__main__":
    main()
