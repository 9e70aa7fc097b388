"""Many nodes over TLS outlive a restart of Redis, which comes back empty.

    python benchmarks/restart.py [--nodes 1000] [--processes 4] [--key RSA]

Each node is a whole handler with default options, and connects to rank 0's store and launcher. They meet, the server is
killed and started again, and they go on for a minute. Like torchrun, each asks all the time whether it must restart.
The exit status is 1 if one must, or has made more than three connections.
"""

from __future__ import annotations

import argparse
import ctypes
import gc
import multiprocessing
import os
import resource
import signal
import sys
import tempfile
import threading
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from multiprocessing.connection import Connection
from pathlib import Path
from typing import Any

import trustme
from beside_torch import leave_the_network
from rdzv_redis import RedisRendezvousBackend, RedisServer, login

from rdzv_core import DynamicRendezvousHandler
from rdzv_core.dynamic.wire import decode_register

RUN = "restart"
DEADLINE = 300.0
MOST_CONNECTIONS = 3


def count_connections() -> Counter[int]:
    """Count for each client of this process the connections that it opens, also those that end before the login."""
    made, greet = Counter[int](), login._greet

    def counted(stream: Any, target: Any, deadline: float) -> Any:
        made[id(target)] += 1
        return greet(stream, target, deadline)

    login._greet = counted
    return made


def serve(pipe: Connection, endpoint: str, tls: dict[str, str], mine: int, nodes: int, interval: float) -> None:
    """One process: meet, and watch for a restart until the pipe asks for the result."""
    ctypes.CDLL(None).prctl(1, signal.SIGKILL)  # PR_SET_PDEATHSIG
    os.setsid()  # as launchers have: Linux may share the CPU by session
    gc.disable()  # a full collection walks the objects of hundreds of nodes
    threading.stack_size(512 * 1024)
    sys.setswitchinterval(1.0)  # else each of hundreds of threads that wait for Python's lock wakes every 5 ms
    made = count_connections()
    backends = [RedisRendezvousBackend.connect(endpoint, RUN, tls) for _ in range(mine)]
    options = {"lock_files": False, "keep_alive_interval": interval}  # on a cluster, each host has one launcher
    handlers = [
        DynamicRendezvousHandler.from_backend(RUN, None, backend, nodes, nodes, "127.0.0.1", options=options)
        for backend in backends
    ]
    pipe.send("ready")
    pipe.recv()
    stores = [*ThreadPoolExecutor(mine).map(DynamicRendezvousHandler.next_rendezvous, handlers)]
    before, restarting = made.copy(), set[int]()
    pipe.send(len(stores))
    while not pipe.poll(0.5):
        restarting |= {index for index, handler in enumerate(handlers) if handler.num_nodes_waiting()}
    pipe.send(([(before[client], made[client]) for client in made], len(restarting)))
    pipe.recv()
    pipe.recv()  # the others must not see these nodes die


def make_certificates(folder: Path, key: trustme.KeyType) -> dict[str, str]:
    """Write one certificate for server and clients. Return the options of the clients."""
    authority = trustme.CA(key_type=key)
    issued = authority.issue_cert("127.0.0.1", key_type=key)
    files = {
        "ssl_certfile": issued.cert_chain_pems[0],
        "ssl_keyfile": issued.private_key_pem,
        "ssl_ca_certs": authority.cert_pem,
    }
    for name, content in files.items():
        content.write_to_path(str(folder / name))
    return {name: str(folder / name) for name in files}


def receive(pipes: list[Connection]) -> list[Any]:
    """Return the next message of each process."""
    if not all(pipe.poll(DEADLINE) for pipe in pipes):
        raise TimeoutError(f"A process has not answered within {DEADLINE:g} s.")
    return [pipe.recv() for pipe in pipes]


def ask(pipes: list[Connection]) -> list[Any]:
    """Let all processes take their next step."""
    for pipe in pipes:
        pipe.send(None)
    return receive(pipes)


def read_round(backend: RedisRendezvousBackend) -> tuple[int, str] | None:
    """Return the number and the id of the stored round."""
    held = backend.get_state()
    register = held and decode_register(held[0])
    return (register.round, register.round_id) if register else None


def measure(server: RedisServer, tls: dict[str, str], given: argparse.Namespace) -> bool:
    """Print what has happened. Return whether the round has gone on, with few connections."""
    pipes, nodes = [], given.nodes
    for first in range(min(given.processes, nodes)):
        here, there = multiprocessing.Pipe()
        arguments = there, server.endpoint, tls, len(range(first, nodes, given.processes)), nodes, given.interval
        multiprocessing.get_context("fork").Process(target=serve, args=arguments, daemon=True).start()
        there.close()
        pipes.append(here)
    receive(pipes)
    began = time.monotonic()
    ask(pipes)
    print(f"{nodes:,} nodes have met after {time.monotonic() - began:.1f} s", flush=True)
    with closing(RedisRendezvousBackend.connect(server.endpoint, RUN, {**tls, "read_timeout": 60})) as reader:
        before = read_round(reader)
        server.kill()
        server.start()
        began = time.monotonic()
        while (known := reader.count()) < nodes and time.monotonic() < began + given.seconds:
            time.sleep(0.2)
        print(f"{known:,} were back {time.monotonic() - began:.1f} s after the restart", flush=True)
        time.sleep(max(0.0, began + given.seconds - time.monotonic()))
        is_same = known == nodes and read_round(reader) == before
    results = ask(pipes)
    counts = [pair for pairs, _ in results for pair in pairs]
    most, restarting = max(total for _, total in counts), sum(count for _, count in results)
    print(
        f"connections: {sum(n for n, _ in counts):,} to meet, {sum(n for _, n in counts):,} in all, at most {most} each"
    )
    print(f"the round is {'the same' if is_same else 'not the same'}; {restarting} nodes were told to restart")
    return is_same and not restarting and most <= MOST_CONNECTIONS


def main() -> int:
    """Measure, and return the exit status."""
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("--nodes", type=int, default=1000)
    parser.add_argument("--processes", type=int, default=4)
    parser.add_argument("--key", choices=["ECDSA", "RSA"], default="ECDSA", help="RSA costs the nodes more CPU time")
    parser.add_argument("--interval", type=float, default=5.0, help="seconds between keep-alives")
    parser.add_argument("--seconds", type=float, default=60.0, help="how long to watch after the restart")
    given = parser.parse_args()
    leave_the_network()  # rank 0's TCPStore asks DNS for the name of each node
    import torch.distributed  # noqa: F401 - a launcher has it before it joins

    _, files = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (files, files))
    with tempfile.TemporaryDirectory() as folder:
        tls = make_certificates(Path(folder), trustme.KeyType[given.key])
        with RedisServer(
            tls_cert=tls["ssl_certfile"], tls_key=tls["ssl_keyfile"], tls_ca=tls["ssl_ca_certs"]
        ) as server:
            try:
                return 0 if measure(server, tls, given) else 1
            finally:
                for process in multiprocessing.active_children():
                    process.kill()


if __name__ == "__main__":
    sys.exit(main())
