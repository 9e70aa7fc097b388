"""A leader's write arrives after another leader has written. Random faults hardly ever make two writes race."""

from __future__ import annotations

from collections.abc import Iterator

import redis

from tests.chaos import faults
from tests.chaos.cluster import ProgramCluster
from tests.chaos.network import on
from tests.chaos.schedule import during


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
            ((_, request),) = held
            client.connection.send_packed_command([request])
            was_written, token, *_ = client.connection.read_response()

    print(f"A write for {old_token} was held. The answer is {was_written}, with the token {token}.")
    assert was_written == 0, f"stale: Redis has accepted {request}"
    cluster.wait_until_whole()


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
