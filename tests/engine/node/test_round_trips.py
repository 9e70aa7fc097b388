"""A store that is far away or busy: the calls of a round, and the time to miss a host."""

from __future__ import annotations

from itertools import pairwise

import pytest

from rdzv_core.events import HostSilent, MembersLost
from rdzv_engine.node.base.orders import Call, PeerHeard, PeerSilent
from tests.engine.node.sessions import SessionCluster, SessionNode, in_a_round, run_until, slow_down


@pytest.fixture
def cluster() -> SessionCluster:
    return SessionCluster()


@pytest.mark.parametrize(
    ("seconds", "calls"),
    [
        (1.1, "announce roster publish set_state_for set_state"),
        (4.0, "announce roster publish keep_alive roster set_state_for announce set_state roster"),
    ],
)
def test_leader_forms_a_round_without_redundant_store_reads(cluster: SessionCluster, seconds: float, calls: str):
    a = cluster.node("a")
    slow_down(cluster, a, seconds)
    joined = a.join(timeout=600)
    made: list[str] = []
    joined.add_done_callback(lambda _: made.extend(call.name for call in a.calls))
    run_until(cluster, a, joined.done)
    assert " ".join(made) == calls


@pytest.mark.parametrize(("seconds", "goes_first"), [(1.0, True), (3.0, True), (4.0, True), (4.9, False)])
def test_keep_alive_deferred_during_round_setup_is_sent_within_the_ttl(
    cluster: SessionCluster, seconds: float, goes_first: bool
):
    leader, rank_0 = cluster.node("z", 2, 2), cluster.node("a", 2, 2)
    leader.join(timeout=600)
    cluster.settle()
    renewed, published = [], []

    def wait(call: Call) -> None:
        if call.name in ("announce", "keep_alive") and not published:
            renewed.append(cluster.now)
        cluster.now += seconds
        if call.name == "set_state":
            published.append(cluster.now)
        cluster._push()
        leader.go()

    rank_0.before = wait
    joined = rank_0.join(timeout=600)
    run_until(cluster, rank_0, lambda: cluster._push() or joined.done())
    assert joined.result(0).assignment.rank == 0
    assert ("page,set_state" in ",".join(call.name for call in rank_0.calls)) == goes_first
    assert max(later - earlier for earlier, later in pairwise([*renewed, published[0]])) < 15 - seconds / 2


def far_from_the_store(cluster: SessionCluster, seconds: float) -> list[SessionNode]:
    """A round of three. The calls of the first two have taken so long for a while."""
    nodes = in_a_round(cluster, "a", "b", "c")
    for node in nodes[:2]:
        slow_down(cluster, node, seconds)
    cluster.advance(60.0)
    return nodes


def times_of(cluster: SessionCluster, kind: type) -> list[float]:
    return [at for at, event in cluster.events if isinstance(event, kind)]


@pytest.mark.parametrize(("seconds", "within"), [(0.15, 2.0), (0.3, 4.0)])
def test_powered_off_host_is_detected_in_time_with_a_slow_store(cluster: SessionCluster, seconds: float, within: float):
    a, _, c = far_from_the_store(cluster, seconds)
    c.over, began = True, cluster.now
    a.tell(PeerSilent("c", True))
    cluster.advance(6.0)
    assert began + 1.4 <= times_of(cluster, HostSilent)[0] < times_of(cluster, MembersLost)[0] <= began + within
    assert not cluster.register.probed_ids


def test_the_node_that_withdraws_the_leader_takes_its_place_without_a_push(cluster: SessionCluster):
    a, b, _ = in_a_round(cluster, "a", "b", "c")
    a.over, cluster.pushes = True, False
    b.tell(PeerSilent("a", True))
    cluster.advance(1.5)
    assert cluster.register.reason == "lost: host-a (rank 0)"
    assert not b.count()["history"]


def test_probed_member_gets_enough_time_to_answer_through_a_slow_store(cluster: SessionCluster):
    a, _, c = far_from_the_store(cluster, 0.7)
    asked_at = []

    def answer_late(_: Call) -> None:
        cluster.now += 0.7
        if cluster.register.probed_ids and not asked_at:
            asked_at.append(cluster.now - 0.7)
        if c.over and asked_at and cluster.now > asked_at[0] + 4 * 0.7:
            c.over = False
            c.session.replica.read_soon()
            run_until(cluster, c, lambda: c.count()["announce"])

    a.before, c.over = answer_late, True
    a.tell(PeerSilent("c", True))
    cluster.advance(20.0)
    assert asked_at
    assert not times_of(cluster, HostSilent)


def test_silent_member_that_reconnects_during_the_probe_is_kept(cluster: SessionCluster):
    a, _, c = far_from_the_store(cluster, 0.15)
    c.over = True
    a.tell(PeerSilent("c", True))
    run_until(cluster, a, lambda: cluster.register.probed_ids)
    a.before = lambda call: call.name == "roster" and a.tell(PeerHeard("c"))
    cluster.advance(3.0)
    assert not times_of(cluster, HostSilent)


def test_silent_peer_is_not_probed_if_its_ttl_would_expire_sooner(cluster: SessionCluster):
    a, _, _ = far_from_the_store(cluster, 1.0)
    revision = cluster.register.revision
    a.tell(PeerSilent("c", True))
    cluster.advance(10.0)
    assert cluster.register.revision == revision


def test_members_that_return_one_by_one_after_an_outage_are_not_lost(cluster: SessionCluster):
    nodes = in_a_round(cluster, *"abcdefg")
    for node in nodes:
        node.cut = True
    cluster.advance(20.0)
    for node in nodes[:-1]:
        node.cut = False
        cluster.advance(8.0)
    assert not times_of(cluster, MembersLost)
    cluster.advance(8.0)
    assert cluster.register.announced_lost_count == 1
