"""The CPU time of a Redis server for a first round in which all nodes come at the same moment.

    python -m benchmarks.rounds.server_cpu --nodes 1000 10000 [--json]

On two cores, the nodes of crowd.py are slower than the server: it sleeps before each command, and pays for waking up.
A cluster keeps it busy. So this program records what a real node sends, and sends that for all nodes at once, each
with its own id and connection. The leader is a real handler, and every node must get its rank. Beside it runs a bare
barrier, with the same login.
"""

from __future__ import annotations

import argparse
import json
import resource
import socket
import statistics
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from unittest import mock

import redis
from rdzv_redis import RedisRendezvousBackend, RedisServer
from rdzv_testing.suite import eventually
from redis.asyncio import Connection

from benchmarks.rounds.handlers import NoStores
from rdzv_core import DynamicRendezvousHandler

DEADLINE = 120.0


def encode(command: tuple[str | int, ...]) -> bytes:
    return b"".join(Connection().pack_command(*command))


def handler(server: RedisServer, nodes: int, addr: str) -> DynamicRendezvousHandler:
    backend = RedisRendezvousBackend.connect(server.endpoint, "crowd")
    return DynamicRendezvousHandler.from_backend(
        "crowd", None, backend, nodes, nodes, addr, None, DEADLINE, options={"lock_files": False}, stores=NoStores()
    )


def record(server: RedisServer, admin: redis.Redis, nodes: int) -> tuple[bytes, list[bytes]]:
    """Return the id of a real node, and all that it sends until it waits for the round."""
    other, node, sent = RedisRendezvousBackend.connect(server.endpoint, "crowd"), handler(server, nodes, "node1"), []
    other.announce("leader", 1, b"", DEADLINE)
    send = Connection.send_packed_command

    async def note(connection: Connection, data: bytes | list[bytes], **how: bool) -> None:
        sent.append(data if isinstance(data, bytes) else b"".join(data))
        await send(connection, data, **how)

    with ThreadPoolExecutor() as threads:
        with mock.patch.object(Connection, "send_packed_command", note):
            threads.submit(node.next_rendezvous)
            eventually("it waits", lambda: node.story)
        node.leave("it is recorded")
    other.close()
    admin.flushall()
    return node.node_id.encode(), sent


def play(server: RedisServer, scripts: list[list[bytes]], until: bytes, stack: ExitStack) -> list[bytes]:
    """Send the first piece for all clients, then the second, and so on. Return what each got after its last one."""
    address = server.get_host(), server.get_port()
    clients = [stack.enter_context(socket.create_connection(address, DEADLINE)) for _ in scripts]
    for pieces in zip(*scripts, strict=True):
        for client, piece in zip(clients, pieces, strict=True):
            client.sendall(piece)
        heard = [client.recv(4096) for client in clients]
    for index, client in enumerate(clients):
        while until not in heard[index]:
            if not (more := client.recv(4096)):
                raise ConnectionError(f"the server has closed a connection after {heard[index]!r}")
            heard[index] += more
    return heard


def ours(server: RedisServer, admin: redis.Redis, nodes: int, stack: ExitStack) -> float:
    recorded, pieces = record(server, admin, nodes)
    ids = [b"%012x" % index for index in range(1, nodes)]
    scripts = [[piece.replace(recorded, node_id) for piece in pieces] for node_id in ids]
    leader, before = handler(server, nodes, "node0"), cpu(admin)
    stack.enter_context(ThreadPoolExecutor()).submit(leader.next_rendezvous)
    stack.callback(leader.leave, "the benchmark is over")
    eventually("the leader has the lease", admin.dbsize)
    heard = play(server, scripts, b'"bootstrap"', stack)
    for rank, (node_id, data) in enumerate(zip(ids, heard, strict=True), 1):
        if b'"%b":%d' % (node_id, rank) not in data:
            raise AssertionError(f"node {rank} did not get its rank: {data!r}")
    return cpu(admin) - before


def bare(server: RedisServer, admin: redis.Redis, nodes: int, stack: ExitStack) -> float:
    hello, release, before = encode(("HELLO", 3)), encode(("PUBLISH", "barrier", "go")), cpu(admin)
    count = encode(("SUBSCRIBE", "barrier")) + encode(("INCR", "barrier"))
    play(server, [[hello, count]] * (nodes - 1) + [[hello, count + release]], b"go", stack)
    return cpu(admin) - before


def cpu(admin: redis.Redis) -> float:
    used = admin.info("cpu")
    return used["used_cpu_sys"] + used["used_cpu_user"]


def measure(meet: Callable[..., float], nodes: int) -> float:
    """Microseconds per node, on a new server."""
    with RedisServer(arguments=["--maxclients", str(nodes + 100)]) as server, ExitStack() as stack:
        admin = stack.enter_context(redis.Redis(server.get_host(), server.get_port()))
        return 1e6 * meet(server, admin, nodes, stack) / nodes


def main() -> None:
    """Measure, and print a table or JSON."""
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("--nodes", type=int, nargs="+", default=[1000, 10000])
    parser.add_argument("--runs", type=int, default=3, help="the table has their median")
    parser.add_argument("--json", action="store_true", help="print one JSON value instead of a table")
    given = parser.parse_args()
    _, files = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (files, files))
    rows = []
    for nodes in given.nodes:
        runs = [(measure(ours, nodes), measure(bare, nodes)) for _ in range(given.runs)]
        used, floor = map(statistics.median, zip(*runs, strict=True))
        rows.append(
            {"nodes": nodes, "us_per_node": round(used), "barrier_us": round(floor), "ratio": round(used / floor, 1)}
        )
    if given.json:
        print(json.dumps(rows))
        return
    print("  ".join(rows[0]))
    for row in rows:
        print("  ".join(f"{value:>{len(name)}}" for name, value in row.items()))


if __name__ == "__main__":
    main()
