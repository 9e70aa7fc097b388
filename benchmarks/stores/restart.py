"""Many nodes over TLS outlive a restart of their store.

    python -m benchmarks.stores.restart [--nodes 1000] [--processes 4] [--key RSA]
    python -m benchmarks.stores.restart --store etcd --nodes 200 --cores 0.1

Each node is a whole handler with default options, and connects to rank 0's store and launcher. They meet, the server is
killed and started again, and they go on until a minute after all are back. Like torchrun, each asks all the time
whether it must restart. Redis comes back empty. etcd keeps its data, and checks each node's password both times.

The exit status is 1 if a node must restart, or has made too many connections: to Redis more than three in all, to etcd
more than five to meet or five to come back.
"""

from __future__ import annotations

import argparse
import ctypes
import gc
import http.client
import json
import math
import multiprocessing
import os
import resource
import signal
import ssl
import sys
import tempfile
import threading
import time
from collections import Counter
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager, suppress
from dataclasses import dataclass
from functools import partial
from multiprocessing.connection import Connection
from pathlib import Path
from typing import Any

import trustme
from rdzv_etcd import EtcdServer, EtcdV3RendezvousBackend
from rdzv_etcd.gateway.pool import Pool
from rdzv_redis import RedisRendezvousBackend, RedisServer, login

from benchmarks.rounds.beside_torch import leave_the_network
from rdzv_core import DynamicRendezvousHandler, RendezvousError
from rdzv_core.backend import CoordinationBackend
from rdzv_core.kit.servers import ProgramServer
from rdzv_engine.wire import decode_register

RUN = "restart"
DEADLINE = 600.0


@dataclass(frozen=True, kw_only=True)
class Store:
    """A running server, and its clients."""

    server: ProgramServer
    connect: Callable[[], CoordinationBackend]
    count_connections: Callable[[], Counter[int]]
    """From now on, counts for each client of this process the connections that it opens, also those that fail later."""
    allows: Callable[[int, int], bool]
    """Whether a node may open so many to meet, and so many to come back."""


def count_redis_connections() -> Counter[int]:
    made, greet = Counter[int](), login._greet

    def counted(stream: Any, target: Any, deadline: float) -> Any:
        made[id(target)] += 1
        return greet(stream, target, deadline)

    login._greet = counted
    return made


def count_etcd_connections() -> Counter[int]:
    made, dial = Counter[int](), Pool._dial

    def counted(pool: Pool, member: int, deadline: float) -> Any:
        made[id(pool)] += 1
        try:
            return dial(pool, member, deadline)
        except ConnectionRefusedError:  # no server runs
            made[id(pool)] -= 1
            raise

    Pool._dial = counted
    return made


@contextmanager
def redis(certificate: str, key: str, authority: str) -> Iterator[Store]:
    """Run Redis."""
    options = {"ssl_certfile": certificate, "ssl_keyfile": key, "ssl_ca_certs": authority}
    with RedisServer(tls_cert=certificate, tls_key=key, tls_ca=authority) as server:
        yield Store(
            server=server,
            connect=partial(RedisRendezvousBackend.connect, server.endpoint, RUN, options),
            count_connections=count_redis_connections,
            allows=lambda to_meet, to_come_back: to_meet + to_come_back <= 3,
        )


@contextmanager
def etcd(certificate: str, key: str, authority: str) -> Iterator[Store]:
    """Run etcd, with a password that has the default cost."""
    options = {"ssl_cert": certificate, "ssl_cert_key": key, "ca_cert": authority}
    options |= {"etcd_username": "root", "etcd_password": "secret"}
    context = ssl.create_default_context(cafile=authority)
    context.load_cert_chain(certificate, key)
    steps = {
        "user/add": {"name": "root", "password": "secret"},
        "role/add": {"name": "root"},
        "user/grant": {"user": "root", "role": "root"},
        "enable": {},
    }
    arguments = ["--logger=zap"]  # with its default logger, 3.4.23 crashes when it is so busy that reads time out
    with EtcdServer(tls_cert=certificate, tls_key=key, tls_ca=authority, arguments=arguments) as server:
        for method, body in steps.items():
            with closing(http.client.HTTPSConnection(server.host, server.port, context=context)) as connection:
                connection.request("POST", f"/v3/auth/{method}", json.dumps(body))
                if (answer := connection.getresponse()).status != 200:
                    raise RuntimeError(f"etcd refuses {method}: {answer.read()!r}")
        yield Store(
            server=server,
            connect=partial(EtcdV3RendezvousBackend.connect, server.endpoint, RUN, options),
            count_connections=count_etcd_connections,
            allows=lambda to_meet, to_come_back: max(to_meet, to_come_back) <= 5,
        )


@contextmanager
def limited(server: ProgramServer, cores: float) -> Iterator[None]:
    """Stop the server whenever it has used its share of the CPU, in periods of 0.1 s as a container's limit does."""
    pid, is_over = server.pid, threading.Event()
    assert pid is not None
    cpu_clock = ~pid << 3 | 2  # as clock_getcpuclockid() computes it

    def limit() -> None:
        used, at, credit = time.clock_gettime(cpu_clock), time.monotonic(), 0.0
        while not is_over.wait(0.005):
            if server.pid is None:
                print(f"The server has ended. It said:\n{server.log[-4000:]}", flush=True)
                os.kill(os.getpid(), signal.SIGINT)
                return
            used_before, used, before, at = used, time.clock_gettime(cpu_clock), at, time.monotonic()
            credit = min(credit + (at - before) * cores, 0.1 * cores) - (used - used_before)
            if credit < 0:
                os.kill(pid, signal.SIGSTOP)
                is_over.wait(0.1 - credit / cores)
                os.kill(pid, signal.SIGCONT)

    with ThreadPoolExecutor(1) as thread:
        limiting = thread.submit(limit if cores < math.inf else is_over.wait)
        try:
            yield
        finally:
            is_over.set()
            limiting.result()


def serve(pipe: Connection, store: Store, mine: int, nodes: int, interval: float) -> None:
    """One process: meet, and watch for a restart until the pipe asks for the result."""
    ctypes.CDLL(None).prctl(1, signal.SIGKILL)  # PR_SET_PDEATHSIG
    os.setsid()  # as launchers have: Linux may share the CPU by session
    gc.disable()  # a full collection walks the objects of hundreds of nodes
    threading.stack_size(512 * 1024)
    sys.setswitchinterval(1.0)  # else each of hundreds of threads that wait for Python's lock wakes every 5 ms
    made = store.count_connections()
    backends = [store.connect() for _ in range(mine)]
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

    def watch(until: Callable[[], bool]) -> None:
        while not until():
            restarting.update(index for index, handler in enumerate(handlers) if handler.num_nodes_waiting())
            time.sleep(0.2)

    watch(until=pipe.poll)
    killed_at = pipe.recv()
    watch(until=lambda: all(handler._session.contact.kept_alive_at > killed_at for handler in handlers))
    pipe.send("back")
    watch(until=pipe.poll)
    pipe.send(([(before[client], made[client] - before[client]) for client in made], len(restarting)))
    pipe.recv()
    pipe.recv()  # the others must not see these nodes die


def make_certificates(folder: Path, key: trustme.KeyType) -> list[str]:
    """Write one certificate for server and clients. Return its file, that of its key, and that of its authority."""
    authority = trustme.CA(key_type=key)
    issued = authority.issue_cert("127.0.0.1", key_type=key)
    files = {"certificate": issued.cert_chain_pems[0], "key": issued.private_key_pem, "authority": authority.cert_pem}
    for name, content in files.items():
        content.write_to_path(str(folder / name))
    return [str(folder / name) for name in files]


def receive(pipes: list[Connection]) -> list[Any]:
    """Return the next message of each process."""
    if not all(pipe.poll(DEADLINE) for pipe in pipes):
        raise TimeoutError(f"A process has not answered within {DEADLINE:g} s.")
    return [pipe.recv() for pipe in pipes]


def ask(pipes: list[Connection], message: object = None) -> list[Any]:
    """Let all processes take their next step."""
    for pipe in pipes:
        pipe.send(message)
    return receive(pipes)


def patiently(call: Callable[[], Any]) -> Any:
    """Repeat a call until the busy server answers it."""
    end = time.monotonic() + DEADLINE
    while time.monotonic() < end:
        with suppress(RendezvousError):
            return call()
        time.sleep(0.2)
    return call()


def read_round(backend: CoordinationBackend) -> tuple[int, str] | None:
    """Return the number and the id of the stored round."""
    held = patiently(backend.get_state)
    register = held and decode_register(held[0])
    return (register.round, register.round_id) if register else None


def measure(store: Store, given: argparse.Namespace) -> bool:
    """Print what has happened. Return whether the round has gone on, with few connections."""
    pipes, nodes, server = [], given.nodes, store.server
    for first in range(min(given.processes, nodes)):
        here, there = multiprocessing.Pipe()
        arguments = there, store, len(range(first, nodes, given.processes)), nodes, given.interval
        multiprocessing.get_context("fork").Process(target=serve, args=arguments, daemon=True).start()
        there.close()
        pipes.append(here)
    receive(pipes)
    with closing(store.connect()) as reader:
        with limited(server, given.cores):
            began = time.monotonic()
            ask(pipes)
            print(f"{nodes:,} nodes have met after {time.monotonic() - began:.1f} s", flush=True)
            before = read_round(reader)
        server.kill()
        began = time.monotonic()
        server.start()
        with limited(server, given.cores):
            ask(pipes, began)
            print(f"all were back {time.monotonic() - began:.1f} s after the restart", flush=True)
            time.sleep(given.seconds)
            is_same = patiently(reader.count) == nodes and read_round(reader) == before
            results = ask(pipes)
    counts = [pair for pairs, _ in results for pair in pairs]
    restarting = sum(count for _, count in results)
    for what, made in zip(("meet", "come back"), zip(*counts, strict=True), strict=True):
        print(f"connections to {what}: {sum(made):,}, at most {max(made)} of one node")
    print(f"the round is {'the same' if is_same else 'not the same'}; {restarting} nodes were told to restart")
    return is_same and not restarting and all(store.allows(*pair) for pair in counts)


def main() -> int:
    """Measure, and return the exit status."""
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("--store", choices=["redis", "etcd"], default="redis")
    parser.add_argument("--cores", type=float, default=math.inf, help="the most CPU that the server gets")
    parser.add_argument("--nodes", type=int, default=1000)
    parser.add_argument("--processes", type=int, default=4)
    parser.add_argument("--key", choices=["ECDSA", "RSA"], default="ECDSA", help="RSA costs the nodes more CPU time")
    parser.add_argument("--interval", type=float, default=5.0, help="seconds between keep-alives")
    parser.add_argument("--seconds", type=float, default=60.0, help="how long to watch when all are back")
    given = parser.parse_args()
    leave_the_network()  # rank 0's TCPStore asks DNS for the name of each node
    import torch.distributed  # noqa: F401 - a launcher has it before it joins

    _, files = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (files, files))
    run_store = {"redis": redis, "etcd": etcd}[given.store]
    with (
        tempfile.TemporaryDirectory() as folder,
        run_store(*make_certificates(Path(folder), trustme.KeyType[given.key])) as store,
    ):
        try:
            return 0 if measure(store, given) else 1
        finally:
            for process in multiprocessing.active_children():
                process.kill()


if __name__ == "__main__":
    sys.exit(main())
