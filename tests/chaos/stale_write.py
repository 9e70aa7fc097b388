"""A leader's write arrives after another leader has written. Random faults hardly ever make two writes race."""

from __future__ import annotations

import io
from collections.abc import Iterator

import redis

from tests.chaos import faults
from tests.chaos.cluster import ProgramCluster
from tests.chaos.network import on
from tests.chaos.schedule import during
from tests.chaos.stores import WRITE_MARK


def deliver_stale_write(cluster: ProgramCluster) -> None:
    """Check ``stale``, on a whole cluster with one Redis server."""
    ((host, server),) = cluster.store.servers.items()
    held = []
    with on(host), redis.Redis(server.host, server.port, protocol=2, single_connection_client=True) as client:
        (register,) = [key for key in client.scan_iter(_type="hash") if client.hexists(key, "token")]

        with during(cluster, hold_write(cluster, held)):
            old_token = client.hget(register, "token")
            cluster.job.wait(lambda: client.hget(register, "token") != old_token, "the write of another leader")

            # It takes another connection, because its client may have given up by now.
            ((_, data),) = held
            request = find_write(data)
            client.connection.send_command(*request)
            was_written, token, *_ = client.connection.read_response()

    print(f"A write for {old_token} was held. The answer is {was_written}, with the token {token}.")
    assert was_written == 0, f"stale: Redis has accepted {request}"
    cluster.wait_until_whole()


def find_write(data: bytes) -> list[bytes]:
    """Return the words of the command that writes the register. The node may have sent others along with it."""
    stream = io.BytesIO(data)
    while header := stream.readline():  # such as *3, for a command of three words
        words = []
        for _ in range(int(header[1:])):
            size = int(stream.readline()[1:])  # such as $5
            words.append(stream.read(size))
            stream.readline()
        if any(WRITE_MARK in word for word in words):
            return words
    raise AssertionError(f"no write in {data!r}")


def hold_write(cluster: ProgramCluster, held: list) -> Iterator[faults.Harm]:
    """Replace a member, so that the leader must write. Put that write into ``held``, and cut the leader off."""
    places = {proxy: place for place, (proxy,) in cluster.store.proxies.items()}
    for proxy in places:
        proxy.held_writes = held

    member = max(cluster.observations().results, key=lambda result: result.ended)
    cluster.nodes.pop(member.place).kill()
    cluster.job.wait(lambda: held, "the write of the leader")
    cluster.start(member.place)

    ((proxy, _),) = held
    yield faults.Harm([places[proxy]])
    proxy.mend()
    proxy.cut()  # its connections have lost data
