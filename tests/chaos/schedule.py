"""When faults begin and end. One thread does it all, because a server ends with the thread that has started it."""

from __future__ import annotations

import random
import sched
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager

from tests.chaos import faults
from tests.chaos.checker import RECOVERY, Disturbance
from tests.chaos.cluster import Cluster
from tests.chaos.stores import PLACES
from tests.jobs.launcher import TTL

LONGEST_FAULT = 3 * TTL
BURSTS_FOR_ALL_KINDS = 5
"""After so many bursts, the network and the store have had each of their faults."""


@contextmanager
def during(cluster: Cluster, fault: Iterator[faults.Harm]) -> Iterator[None]:
    """Let a fault last for this block, and note it for the checker."""
    began = time.monotonic()
    harm = next(fault)
    name = f"{fault.__name__} {harm.detail}".strip()
    disturbance = Disturbance(name=name, began=began, places=harm.places, loses_data=harm.loses_data)
    cluster.disturbances.append(disturbance)
    try:
        yield
    finally:
        next(fault, None)
        disturbance.ended = time.monotonic()
        print(f"{began:.2f} to {disturbance.ended:.2f}: {name}")


class Schedule:
    """Draws the faults of a cluster."""

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        self._bursts = 0
        self._of_nodes = _deal(faults.of_nodes(cluster.store), cluster.lot)
        self._of_network = _deal(faults.of_network(cluster.store), cluster.lot)
        self._of_store = _deal(faults.of_store(cluster.store), cluster.lot)

    def burst(self) -> None:
        """Let several faults overlap. Return when all are repaired, and each node that has ended is replaced."""
        cluster = self._cluster
        began = time.monotonic()
        agenda = sched.scheduler()
        with ExitStack() as repairs:
            for fault, place in self._draw():
                repair = repairs.enter_context(ExitStack())
                delay = cluster.lot.uniform(0, TTL)
                agenda.enter(delay, 0, self._begin, (fault, place, repair))
                agenda.enter(delay + cluster.lot.uniform(0, LONGEST_FAULT), 0, repair.close)
            agenda.run()

        self._bursts += 1
        wait_for_store(cluster, faults_since=began)

    def _draw(self) -> Iterator[tuple[faults.Fault, int]]:
        """Yield faults for some of the nodes, and perhaps one for the network and one for the store."""
        lot = self._cluster.lot
        store = self._cluster.store
        places = self._cluster.places
        for place in lot.sample(places, lot.randrange(1, len(places))):
            yield next(self._of_nodes), place

        # Six bursts in a row have each mix: both of these, one of them, and none.
        if self._bursts % 3 != 2 and faults.of_network(store):
            yield next(self._of_network), 0
        if self._bursts % 2 == 0 and faults.of_store(store):
            yield next(self._of_store), 0

    def _begin(self, fault: faults.Fault, place: int, repair: ExitStack) -> None:
        cluster = self._cluster
        had_node = place in cluster.nodes
        repair.enter_context(during(cluster, fault(cluster, place)))
        if had_node and place not in cluster.nodes:
            repair.callback(cluster.start, place)


def replace_nodes_calmly(cluster: Cluster) -> None:
    """Replace three nodes in turn, when no fault excuses an overlap any more. In a burst, most nodes have an excuse."""
    last_excuse = max((fault.ended for fault in cluster.disturbances if fault.places), default=0)
    cluster.job.let_pass(last_excuse + RECOVERY - time.monotonic())

    places = [place for place in cluster.places if place not in cluster.store.hosting_places]
    for place in cluster.lot.sample(places, 3):
        fault = cluster.lot.choice([faults.kill_node, faults.stop_launcher])
        with during(cluster, fault(cluster, place)):
            cluster.start(place)
        cluster.wait_until_whole()


def wait_for_store(cluster: Cluster, faults_since: float) -> None:
    """Several servers must agree on their leader again. A fault of the whole store lasts until they do."""
    cluster.store.wait_until_healthy()
    if len(cluster.store.servers) <= 1:
        return

    for disturbance in cluster.disturbances:
        if disturbance.began >= faults_since and disturbance.places == PLACES:
            disturbance.ended = time.monotonic()


def _deal(kinds: list[faults.Fault], lot: random.Random) -> Iterator[faults.Fault]:
    """Yield all kinds in random order, again and again. So a short run misses none."""
    while kinds:
        yield from lot.sample(kinds, len(kinds))
