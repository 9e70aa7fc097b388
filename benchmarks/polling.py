"""What ``store_poll_interval`` saves and costs on a level-1 backend: python -m benchmarks.polling

Three handlers meet on a register in memory, which counts their requests. They open no TCPStore, and have no workers.
"""

from __future__ import annotations

import statistics
import time
from concurrent.futures import ThreadPoolExecutor

from rdzv_testing.memory import MemoryRegister, MemoryStore

from rdzv_core import DynamicRendezvousHandler
from tests.runtime.test_level_one_round import NoStores

NODES, SECONDS, RESTARTS = 3, 120, 9
SETTINGS = ((0.5, 5.0), (2.0, 5.0), (5.0, 5.0), (10.0, 10.0))
"""``store_poll_interval`` and ``keep_alive_interval``."""


def rejoin(handler: DynamicRendezvousHandler, is_first: bool) -> None:
    while not is_first and not handler.num_nodes_waiting():
        time.sleep(0.01)
    handler.next_rendezvous()


def measure(poll: float, keep_alive: float) -> str:
    store = MemoryStore()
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
        time.sleep(SECONDS)
        node, *_, leader = sorted((one.reads / SECONDS, one.writes / SECONDS) for one in registers)
        times = []
        for number in range(RESTARTS):
            time.sleep(2.5 * poll)  # until the pauses are long again
            began = time.monotonic()
            list(nodes.map(rejoin, handlers, [at == number % NODES for at in range(NODES)]))
            times.append(time.monotonic() - began)
    for handler in handlers:
        handler.shutdown()
    rates = f"{node[0]:.2f} | {leader[0]:.2f} | {node[1]:.2f}"
    return f"| {poll:g} s | {keep_alive:g} s | {rates} | {statistics.median(times):.1f} s | {max(times):.1f} s |"


if __name__ == "__main__":
    print("| poll | keep-alive | reads/s of a node | of the leader | writes/s | restart, median | longest |")
    with ThreadPoolExecutor(len(SETTINGS)) as runs:
        print(*runs.map(measure, *zip(*SETTINGS, strict=True)), sep="\n")
