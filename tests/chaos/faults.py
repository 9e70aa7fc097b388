"""The faults. Each is a generator: it does its harm, yields whom that concerns, and then repairs it.

All get the cluster and a place. Those that strike the whole store ignore the place.
"""

from __future__ import annotations

import signal
from collections.abc import Callable, Collection, Iterator
from dataclasses import dataclass

from tests.chaos.cluster import Cluster
from tests.chaos.network import on
from tests.chaos.stores import PLACES, C10dOnOneHost, Folder, Store
from tests.jobs import same_model
from tests.jobs.lan import Host


@dataclass(frozen=True)
class Harm:
    """What a fault excuses; see ``Disturbance``."""

    places: Collection[int] = ()
    loses_data: bool = False
    detail: str = ""


Fault = Callable[[Cluster, int], Iterator[Harm]]


def _harm_to_node(cluster: Cluster, place: int, *, lives: bool) -> Harm:
    host = cluster.store.host_of(place)
    if place in cluster.store.hosting_places:
        return Harm(PLACES, loses_data=True, detail=host.name)
    return Harm([place] if lives else [], detail=host.name)


def _names(hosts: list[Host]) -> str:
    return " ".join(host.name for host in hosts)


# --- the processes of one node


def kill_node(cluster: Cluster, place: int) -> Iterator[Harm]:
    cluster.nodes.pop(place).kill()
    yield _harm_to_node(cluster, place, lives=False)


def kill_launcher(cluster: Cluster, place: int) -> Iterator[Harm]:
    """Its workers live on."""
    cluster.nodes.pop(place).signal(signal.SIGKILL)
    yield _harm_to_node(cluster, place, lives=False)


def stop_launcher(cluster: Cluster, place: int) -> Iterator[Harm]:
    cluster.nodes.pop(place).signal(cluster.lot.choice([signal.SIGTERM, signal.SIGINT]))
    yield _harm_to_node(cluster, place, lives=False)


def preempt(cluster: Cluster, place: int) -> Iterator[Harm]:
    """All its processes get SIGTERM, and the workers exit with 0."""
    same_model.preempt(cluster.nodes.pop(place))
    yield _harm_to_node(cluster, place, lives=False)


def crash_worker(cluster: Cluster, place: int) -> Iterator[Harm]:
    same_model.crash_worker(cluster.nodes[place])
    yield Harm(detail=cluster.nodes[place].name)


def freeze(cluster: Cluster, place: int) -> Iterator[Harm]:
    cluster.nodes[place].signal(signal.SIGSTOP)
    yield _harm_to_node(cluster, place, lives=True)
    cluster.nodes[place].signal(signal.SIGCONT)


# --- the network of one node


def isolate(cluster: Cluster, place: int) -> Iterator[Harm]:
    """It reaches neither the store nor another node."""
    store = cluster.store
    with store.network.split([store.host_of(place)]), store.unmounted([place]):
        yield _harm_to_node(cluster, place, lives=True)


def drop_requests(cluster: Cluster, place: int) -> Iterator[Harm]:
    store = cluster.store
    with store.network.drop([store.host_of(place)], store.hosts()), store.unmounted([place]):
        yield _harm_to_node(cluster, place, lives=True)


def drop_replies(cluster: Cluster, place: int) -> Iterator[Harm]:
    store = cluster.store
    with store.network.drop(store.hosts(), [store.host_of(place)]), store.unmounted([place]):
        yield _harm_to_node(cluster, place, lives=True)


def reset_connections(cluster: Cluster, place: int) -> Iterator[Harm]:
    """Its requests reach the store, but each connection breaks before the reply."""
    for proxy in cluster.store.proxies[place]:
        proxy.lose_replies(1_000_000)
    yield _harm_to_node(cluster, place, lives=True)
    for proxy in cluster.store.proxies[place]:
        proxy.mend()


# --- the whole network


def partition(cluster: Cluster, place: int) -> Iterator[Harm]:
    """Some nodes reach only each other. If the store has several servers, one of them is on their side."""
    places = cluster.lot.sample(cluster.places, cluster.lot.randrange(1, len(cluster.places)))
    yield from separate(cluster.store, places, cluster.lot.randrange(len(cluster.store.network.server_hosts)))


def separate(store: Store, places: list[int], server: int) -> Iterator[Harm]:
    side = [store.host_of(place) for place in places]
    if len(store.servers) > 1:
        side.append(store.hosts()[server])

    splits_store = any(host in side for host in store.hosts())
    with store.network.split(side), store.unmounted(places):
        if splits_store:
            yield Harm(PLACES, store.can_fork, _names(side))
        else:
            yield Harm(places, detail=_names(side))


def partition_servers(cluster: Cluster, place: int) -> Iterator[Harm]:
    """Some hosts of the store reach none of the others. The other nodes still reach them all."""
    store = cluster.store
    hosts = cluster.lot.sample(store.hosts(), cluster.lot.choice([1, 1, 2]))
    with store.network.drop(hosts, store.hosts()), store.network.drop(store.hosts(), hosts):
        yield Harm(PLACES, store.can_fork, _names(hosts))


def cut_off_all(cluster: Cluster, place: int) -> Iterator[Harm]:
    store = cluster.store
    with store.network.split(list(store.servers)), store.unmounted(PLACES):
        yield Harm(PLACES)


def refuse_all(cluster: Cluster, place: int) -> Iterator[Harm]:
    """The store seems to have ended, but keeps its data."""
    proxies = [proxy for of_node in cluster.store.proxies.values() for proxy in of_node]
    for proxy in proxies:
        proxy.die()
    yield Harm(PLACES)
    for proxy in proxies:
        proxy.revive()


# --- the store


def _some_servers(cluster: Cluster) -> list[Host]:
    hosts = list(cluster.store.servers)
    return cluster.lot.sample(hosts, cluster.lot.randint(1, len(hosts)))


def freeze_servers(cluster: Cluster, place: int) -> Iterator[Harm]:
    hosts = _some_servers(cluster)
    for host in hosts:
        cluster.store.servers[host].pause()
    yield Harm(PLACES, cluster.store.can_fork, _names(hosts))
    for host in hosts:
        cluster.store.servers[host].resume()


def restart_servers(cluster: Cluster, place: int, *, keeps_snapshot: bool = True) -> Iterator[Harm]:
    """They are killed, and return with what is on their disks."""
    hosts = _some_servers(cluster)
    for host in hosts:
        cluster.store.servers[host].kill()
    yield Harm(PLACES, not cluster.store.survives_restart, _names(hosts))

    for host in hosts:
        server = cluster.store.servers[host]
        if not keeps_snapshot:
            (server.folder / "dump.rdb").unlink(missing_ok=True)
        with on(host):
            server.launch()


def empty_redis(cluster: Cluster, place: int) -> Iterator[Harm]:
    yield from restart_servers(cluster, place, keeps_snapshot=False)


def empty_folder(cluster: Cluster, place: int) -> Iterator[Harm]:
    cluster.store.empty()
    yield Harm(PLACES, loses_data=True)


# --- which faults a store can have; one that is listed twice is drawn twice as often


def of_nodes(store: Store) -> list[Fault]:
    faults = [kill_node, kill_launcher, stop_launcher, freeze, freeze]
    if not isinstance(store, C10dOnOneHost):
        faults += [isolate, isolate, drop_requests, drop_replies]
    if store.proxies:
        faults.append(reset_connections)
    return faults


def of_network(store: Store) -> list[Fault]:
    if isinstance(store, C10dOnOneHost):
        return []

    faults = [partition]
    if len(store.hosts()) > 1:
        faults.append(partition_servers)
    if not store.hosting_places:
        faults.append(cut_off_all)
    if store.proxies:
        faults.append(refuse_all)
    return faults


def of_store(store: Store) -> list[Fault]:
    if isinstance(store, Folder):
        return [empty_folder]
    if store.backend == "redis":
        return [freeze_servers, restart_servers, empty_redis]
    if store.servers:
        return [freeze_servers, restart_servers]
    return []  # a store in a node is disturbed with its node
