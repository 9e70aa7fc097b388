"""The time that nodes need to meet, against the delay of the store. All options are the defaults.

    python -m benchmarks.slow_store [--nodes 3] [--delays 0 1 2] [--backends redis]

A proxy holds each request and each answer back for half of the delay. The nodes are handlers in one process.
"""

from __future__ import annotations

import argparse
import importlib
import logging
import time
from concurrent.futures import ThreadPoolExecutor

from rdzv_etcd.server import EtcdServer
from rdzv_redis import RedisServer
from rdzv_testing.proxy import FaultProxy

from rdzv_core import RendezvousError, RendezvousParameters
from rdzv_core.registry import get_rendezvous_handler

SERVERS = {"redis": RedisServer, "etcd-v3": EtcdServer}


def meet(backend: str, host: str, port: int, nodes: int, delay: float, limit: float) -> str:
    """Return a line of the table."""
    with FaultProxy(host, port) as proxy, ThreadPoolExecutor(nodes) as threads:
        proxy.delay = delay / 2
        parameters = RendezvousParameters(
            backend, proxy.endpoint, f"slow-{delay}", nodes, nodes, "127.0.0.1", join_timeout=limit
        )
        handlers, began = [get_rendezvous_handler(parameters) for _ in range(nodes)], time.monotonic()
        try:
            list(threads.map(lambda handler: handler.next_rendezvous(), handlers))
            seconds = f"{time.monotonic() - began:.1f}"
        except RendezvousError:
            seconds = f"over {limit:g}"
        connections, proxy.delay = proxy.connections / nodes, 0.0
        list(threads.map(lambda handler: handler.shutdown(), handlers))
    return f"| {backend} | {delay:g} | {seconds} | {connections:.1f} |"


def main() -> None:
    """Print the table. The delays of one backend run at the same time, because they mostly wait."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--nodes", type=int, default=3)
    parser.add_argument("--delays", type=float, nargs="+", default=[0, 0.5, 1, 1.5, 2, 2.5, 3, 3.5, 4])
    parser.add_argument("--backends", nargs="+", choices=SERVERS, default=[*SERVERS])
    parser.add_argument("--limit", type=float, default=180, help="seconds after which the nodes give up")
    given = parser.parse_args()
    importlib.import_module("torch.distributed")  # not in the measured time
    logging.disable(logging.WARNING)
    print("| backend | delay (s) | time to meet (s) | connections per node |\n|---|---|---|---|")
    for backend in given.backends:
        with SERVERS[backend]() as server, ThreadPoolExecutor(len(given.delays)) as threads:
            where = backend, server.host, server.port, given.nodes
            for line in [threads.submit(meet, *where, delay, given.limit) for delay in given.delays]:
                print(line.result(), flush=True)


if __name__ == "__main__":
    main()
