"""How fast a running job fills an etcd that nobody compacts.

    python -m benchmarks.stores.etcd_growth

Handlers with the default options stay in one round. They have no workers. etcd counts its size in pages of 4 kB, so
a short run says little.
"""

from __future__ import annotations

import argparse
import json
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from http.client import HTTPConnection

from rdzv_etcd import EtcdServer

from rdzv_core import RendezvousParameters, get_rendezvous_handler

MINUTES_OF_A_MONTH = 30 * 24 * 60


def read_status(server: EtcdServer) -> tuple[int, int]:
    """Return the revision, and the bytes that the database uses."""
    with closing(HTTPConnection(server.endpoint, timeout=60)) as connection:
        connection.request("POST", "/v3/maintenance/status", "{}")
        status = json.load(connection.getresponse())
    return int(status["header"]["revision"]), int(status["dbSizeInUse"])


def measure(minutes: float, nodes: int) -> str:
    """Return the row for a job of so many nodes."""
    with EtcdServer() as server, ThreadPoolExecutor(nodes) as threads:
        parameters = RendezvousParameters("etcd-v3", server.endpoint, "job", nodes, nodes, "127.0.0.1")
        handlers = [get_rendezvous_handler(parameters) for _ in range(nodes)]
        list(threads.map(lambda handler: handler.next_rendezvous(), handlers))
        time.sleep(6 * minutes)  # a tenth of the time, until the round's own writes are over
        before = read_status(server)
        time.sleep(60 * minutes)
        writes, size = ((new - old) / minutes for old, new in zip(before, read_status(server), strict=True))
        for handler in handlers:
            handler.shutdown()
    return f"| {nodes} | {writes:.0f} | {size / 1e3:.1f} kB | {size * MINUTES_OF_A_MONTH / 1e6:.0f} MB |"


def main() -> None:
    """Print the table."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--nodes", type=int, nargs="+", default=[2, 16], help="each job gets a server of its own")
    parser.add_argument("--minutes", type=float, default=30.0, help="how long to measure")
    given = parser.parse_args()
    print("| nodes | writes a minute | growth a minute | in 30 days at that rate |\n|---|---|---|---|")
    with ThreadPoolExecutor(len(given.nodes)) as jobs:
        print(*jobs.map(measure, [given.minutes] * len(given.nodes), given.nodes), sep="\n")


if __name__ == "__main__":
    main()
