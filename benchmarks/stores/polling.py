"""What ``store_poll_interval`` saves and costs on a level-1 backend.

    python -m benchmarks.stores.polling

Three handlers meet on a register in memory, which counts their requests. They open no TCPStore, and have no workers.
"""

from __future__ import annotations

import argparse
import statistics
import time
from concurrent.futures import ThreadPoolExecutor
from functools import partial

from rdzv_testing.memory import MemoryRegister, MemoryStore

from rdzv_core import DynamicRendezvousHandler
from tests.engine.runtime.test_level_one_round import NoStores

NODES = 3
SETTINGS = {0.5: 5.0, 2.0: 5.0, 5.0: 5.0, 10.0: 10.0}
"""``store_poll_interval`` and ``keep_alive_interval``."""


def rejoin(handler: DynamicRendezvousHandler, is_first: bool) -> None:
    while not is_first and not handler.num_nodes_waiting():
        time.sleep(0.01)
    handler.next_rendezvous()


def measure(seconds: float, restarts: int, poll: float) -> str:
    store, keep_alive = MemoryStore(), SETTINGS[poll]
    registers = [MemoryRegister(store, "job") for _ in range(NODES)]
    options = {"store_poll_interval": poll, "keep_alive_interval": keep_alive}
    handlers = [
        DynamicRendezvousHandler.from_backend(
            "job", None, one, NODES, NODES, "127.0.0.1", stores=NoStores(), options=options
        )
        for one in registers
    ]
    with ThreadPoolExecutor(NODES) as nodes:
        list(nodes.map(rejoin, handlers, [True] * NODES))
        time.sleep(3 * poll)
        for one in registers:
            one.reads = one.writes = 0
        time.sleep(seconds)
        node, *_, leader = sorted((one.reads / seconds, one.writes / seconds) for one in registers)
        times = []
        for number in range(restarts):
            time.sleep(2.5 * poll)  # until the pauses are long again
            began = time.monotonic()
            list(nodes.map(rejoin, handlers, [at == number % NODES for at in range(NODES)]))
            times.append(time.monotonic() - began)
    for handler in handlers:
        handler.shutdown()
    rates = f"{node[0]:.2f} | {leader[0]:.2f} | {node[1]:.2f}"
    return f"| {poll:g} s | {keep_alive:g} s | {rates} | {statistics.median(times):.1f} s | {max(times):.1f} s |"


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--polls", type=float, nargs="+", choices=SETTINGS, default=[*SETTINGS], help="seconds")
    parser.add_argument("--seconds", type=float, default=120.0, help="how long to count")
    parser.add_argument("--restarts", type=int, default=9)
    given = parser.parse_args()
    print("| poll | keep-alive | reads/s of a node | of the leader | writes/s | restart, median | longest |")
    with ThreadPoolExecutor(len(SETTINGS)) as runs:
        print(*runs.map(partial(measure, given.seconds, given.restarts), given.polls), sep="\n")


if __name__ == "__main__":
    main()
