"""Thousands of nodes on one real Redis server: seconds, CPU, bytes and memory of a round.

    python -m benchmarks.rounds.crowd --nodes 16 256 1000 10000 [--json]
    python -m benchmarks.rounds.crowd --nodes 1000 --handlers
    python -m benchmarks.rounds.crowd --nodes 1000 --forks

Each node is a real session with its own backend and connection. One thread per process drives them all, and nobody
opens rank 0's store. With ``--handlers``, each node is a whole handler with its threads, and connects to rank 0's
TCPStore and launcher; the processes then start with the usual limit of 1,024 open files. With ``--forks``, each whole
handler has a process of its own and default options; 1,000 need about 10 GB.

The first node is always a whole handler in a process of its own. It leads, and is rank 0.
"""

from __future__ import annotations

import argparse
import ctypes
import gc
import json
import math
import multiprocessing
import resource
import signal
import sys
import threading
import time
from concurrent.futures import Future, ThreadPoolExecutor
from dataclasses import asdict, dataclass
from multiprocessing.connection import Connection
from typing import Any, NamedTuple

import psutil
import redis
from rdzv_redis import RedisRendezvousBackend, RedisServer

from benchmarks.rounds.beside_torch import leave_the_network
from benchmarks.rounds.handlers import NoStores
from rdzv_core import DynamicRendezvousHandler
from rdzv_core.api import Observers
from rdzv_core.errors import RendezvousError
from rdzv_core.events import Event, NodeJoining, RoundDecided
from rdzv_core.kit.limits import available_memory
from rdzv_engine.node.base.orders import Call, Connect, Connected, FindDead, Join, Message, Sleep, StateSeen

DEADLINE = 300.0
USUAL_FILES = 1024
JOINS_BETWEEN_TIMERS = 100
BYTES_OF_A_FORK = 12_000_000


@dataclass(frozen=True, kw_only=True)
class Row:
    """One round. All figures after ``leader_cpu_s`` are per node."""

    nodes: int
    round: int
    """Its number in the run. A gap shows that a round was given up."""
    seconds: float
    """Until all nodes have their rank. Most of it is the time that a few processes need to let so many nodes join."""
    after_last_s: float
    """From when the last node begins to join until the leader has written the round."""
    leader_cpu_s: float
    client_cpu_us: int
    server_cpu_us: int
    bytes: int
    connections: float
    client_kb: int
    server_kb: int


class Result(NamedTuple):
    """What one process has seen of a round. The processes of a host share the monotonic clock."""

    ranks: list[int]
    cpu: float
    memory: int
    round: int
    last_arrival: float
    written_at: float


class Moments:
    """When the last node of this process began to join, and when one of them last wrote a round."""

    last_arrival = -math.inf
    written_at = -math.inf

    def note(self, event: Event) -> None:
        if isinstance(event, NodeJoining):
            self.last_arrival = time.monotonic()
        elif isinstance(event, RoundDecided):
            self.written_at = time.monotonic()


class Driven:
    """A session that does not lead, without threads."""

    def __init__(self, handler: DynamicRendezvousHandler) -> None:
        self.backend, self.session = handler.backend, handler._session
        self.steps = self.session.run()
        self.token: Any = None
        self.wake_at = math.inf

    def take(self, *messages: Message) -> None:
        """Obey the session until it sleeps."""
        self.session.inbox.extend(messages)
        order = next(self.steps)
        while not isinstance(order, Sleep):
            try:
                answer = self._obey(order)
            except RendezvousError as error:
                order = self.steps.throw(error)
            else:
                order = self.steps.send(answer)
        self.wake_at = math.inf if order.until is None else order.until

    def _obey(self, order: object) -> Any:
        match order:
            case Call():
                return getattr(self.backend, order.name)(*order.args, **order.kwargs)
            case Connect(assignment):
                return self.session.inbox.append(Connected(assignment.round_id, None))
            case FindDead():
                return frozenset()
        raise RuntimeError(f"The first node has lost the lease ({type(order).__name__}). Try a longer --interval.")

    def hear(self, timeout: float) -> bool:
        """Take what the server has pushed to this node; return whether there was something."""
        seen = self.backend.wait_state(self.token, timeout)
        if seen is not None:
            self.token = seen[1]
            self.take(StateSeen(*seen))
        return seen is not None


def run_timers(nodes: list[Driven]) -> None:
    now = time.monotonic()
    for node in nodes:
        if node.wake_at <= now:
            node.take()


def meet_driven(nodes: list[Driven]) -> list[int]:
    """The first node that still waits blocks; when it hears news, the others read theirs. Returns the ranks."""
    promises = {node: Future() for node in nodes}
    for number, (node, promise) in enumerate(promises.items()):
        # Letting all nodes join can take longer than the TTL. Without keep-alives, the first records would expire,
        # and the leader would rightly wait for these nodes to come back.
        if number % JOINS_BETWEEN_TIMERS == 0:
            run_timers(nodes)
        node.take(Join(DEADLINE, promise))
        node.hear(0.0)

    while waiting := [node for node, promise in promises.items() if not promise.done()]:
        if waiting[0].hear(0.2):
            for node in waiting[1:]:
                node.hear(0.0)
        run_timers(nodes)
    return [promise.result().assignment.rank for promise in promises.values()]


def serve(pipe: Connection, endpoint: str, mine: range, nodes: int, given: argparse.Namespace) -> None:
    """One process: let its nodes meet whenever the pipe says so."""
    ctypes.CDLL(None).prctl(1, signal.SIGKILL)  # PR_SET_PDEATHSIG
    is_whole = given.handlers or given.forks
    tuning = {"keep_alive_interval": given.interval, "options": {"lock_files": False, "join_timeout": DEADLINE}}
    if not given.forks:
        gc.disable()  # a full collection walks the objects of thousands of nodes
        threading.stack_size(512 * 1024)
        sys.setswitchinterval(1.0)  # else each of hundreds of threads that wait for Python's lock wakes every 5 ms
    if given.handlers:
        import torch.distributed  # noqa: F401 - a launcher has it before it joins

        resource.setrlimit(resource.RLIMIT_NOFILE, (USUAL_FILES, resource.getrlimit(resource.RLIMIT_NOFILE)[1]))
    before = psutil.Process().memory_info().rss
    handlers = [
        DynamicRendezvousHandler.from_backend(
            "crowd",
            None,
            RedisRendezvousBackend.connect(endpoint, "crowd"),
            nodes,
            nodes,
            "127.0.0.1" if is_whole else f"node{index:05}",
            stores=None if is_whole else NoStores(),
            **({} if given.forks else tuning),
        )
        for index in mine
    ]
    moments = Moments()
    for handler in handlers:
        handler.observe(Observers(events=moments.note))
    driven = [] if is_whole or 0 in mine else [Driven(handler) for handler in handlers]
    threads = ThreadPoolExecutor(len(mine))
    pipe.send("ready")
    while pipe.recv():
        cpu = time.process_time()
        if driven:
            ranks = meet_driven(driven)
        else:
            infos = [*threads.map(DynamicRendezvousHandler.next_rendezvous, handlers)]  # they hold the connections
            ranks = [info.rank for info in infos]
        cpu = time.process_time() - cpu
        memory = psutil.Process().memory_info().rss - before
        pipe.send(Result(ranks, cpu, memory, handlers[0].round, moments.last_arrival, moments.written_at))


def measure(server: RedisServer, nodes: int, given: argparse.Namespace) -> list[Row]:
    """Let all nodes join at once, for each round."""
    context, pipes = multiprocessing.get_context("fork" if given.forks else "spawn"), []
    processes = nodes if given.forks else given.processes
    shares = [range(1), *(range(1 + first, nodes, processes) for first in range(processes))]
    try:
        for share in filter(None, shares):
            here, there = context.Pipe()
            context.Process(target=serve, args=(there, server.endpoint, share, nodes, given), daemon=True).start()
            there.close()
            pipes.append(here)
        for pipe in pipes:
            pipe.recv()
        with redis.Redis(server.get_host(), server.get_port()) as admin:
            empty = admin.info()["used_memory"]
            return [one_round(admin, pipes, nodes, number, empty) for number in range(1, given.rounds + 1)]
    finally:
        for process in context.active_children():
            process.kill()


def one_round(admin: redis.Redis, pipes: list[Connection], nodes: int, number: int, empty: int) -> Row:
    before, began = admin.info(), time.monotonic()
    pipes[0].send(True)
    while not admin.dbsize() and not pipes[0].poll(0.001):  # until the first node has the lease
        pass
    for pipe in pipes[1:]:
        pipe.send(True)
    if not all(pipe.poll(max(0.0, began + DEADLINE - time.monotonic())) for pipe in pipes):
        raise TimeoutError(f"Not all nodes have returned from round {number} within {DEADLINE:g} s.")
    ranks, cpu, memory, rounds, arrivals, writes = zip(*(pipe.recv() for pipe in pipes), strict=True)
    seconds, after = time.monotonic() - began, admin.info()
    if sorted(rank for share in ranks for rank in share) != [*range(nodes)]:
        raise AssertionError(f"the ranks of round {number} are not 0 to {nodes - 1}")

    def per_node(*names: str) -> float:
        return sum(after[name] - before[name] for name in names) / nodes

    return Row(
        nodes=nodes,
        round=rounds[0],
        seconds=round(seconds, 2),
        after_last_s=round(max(writes) - max(arrivals), 3),
        leader_cpu_s=round(cpu[0], 2),
        client_cpu_us=round(1e6 * sum(cpu[1:]) / nodes),
        server_cpu_us=round(1e6 * per_node("used_cpu_sys", "used_cpu_user")),
        bytes=round(per_node("total_net_input_bytes", "total_net_output_bytes")),
        connections=round((after["connected_clients"] - 1) / nodes, 2),
        client_kb=round(sum(memory[1:]) / nodes / 1000),
        server_kb=round((after["used_memory"] - empty) / nodes / 1000),
    )


def main() -> None:
    """Measure, and print a table or JSON."""
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("--nodes", type=int, nargs="+", default=[16, 256, 1000])
    kind = parser.add_mutually_exclusive_group()
    kind.add_argument("--forks", action="store_true", help="a process for each node, with default options")
    kind.add_argument("--handlers", action="store_true", help="whole handlers, with threads and rank 0's store")
    parser.add_argument("--processes", type=int, default=2, help="for all nodes but the first")
    parser.add_argument("--rounds", type=int, default=2)
    parser.add_argument("--interval", type=float, default=15.0, help="seconds between keep-alives, without --forks")
    parser.add_argument("--json", action="store_true", help="print one JSON value instead of a table")
    given = parser.parse_args()
    leave_the_network()  # rank 0's TCPStore asks DNS for the name of each node
    if given.forks:
        if (needed := max(given.nodes) * BYTES_OF_A_FORK) > available_memory():
            parser.error(f"so many processes need {needed / 1e9:.0f} GB of available memory")
        import torch.distributed  # noqa: F401 - the forks share it

        gc.freeze()  # else each fork copies all that torch has made
    _, files = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (files, files))
    rows: list[Row] = []
    for nodes in given.nodes:
        print(f"{nodes:,} nodes meet ...", file=sys.stderr)
        with RedisServer(arguments=["--maxclients", str(min(files - 50, 3 * nodes + 100))]) as server:
            rows += measure(server, nodes, given)
    if given.json:
        print(json.dumps([asdict(row) for row in rows]))
        return
    print("  ".join(asdict(rows[0])))
    for row in rows:
        print("  ".join(f"{value:>{len(name)}}" for name, value in asdict(row).items()))


if __name__ == "__main__":
    main()
