"""Handlers with real threads: how they meet, grow, shrink, and stand by."""

from __future__ import annotations

import pytest

from rdzv_core.errors import RendezvousConnectionError, RendezvousGracefulExitError, RendezvousTimeoutError
from rdzv_core.events import NodeSpare, RoundGivenUp
from tests.engine.runtime.handlers import SOON, HandlerCluster


def test_the_ranks_follow_the_addresses(cluster: HandlerCluster):
    nodes = [cluster.node(1, 3, addr) for addr in ("host-c", "host-a", "host-b")]
    infos = cluster.meet(*nodes)
    assert [info.rank for info in infos] == [2, 0, 1], "by address"
    assert {info.world_size for info in infos} == {3}
    assert len({info.store for info in infos}) == 1
    assert [node.handler.num_nodes_waiting() for node in nodes] == [0, 0, 0]


def test_only_rank_0_hosts_and_all_learn_where(cluster: HandlerCluster):
    nodes = [cluster.node(2, 2, addr) for addr in ("host-b", "host-a")]
    infos = cluster.meet(*nodes)
    assert [len(node.stores.hosted) for node in nodes] == [0, 1]
    port = cluster.register.rank_0_address.port
    assert [info.store[2] for info in infos] == [port, port]
    for info in infos:
        assert info.bootstrap_store_info.master_addr == "127.0.0.1"
        assert info.bootstrap_store_info.master_port == port


def test_a_newcomer_waits_for_the_scale_up_delay(cluster: HandlerCluster):
    """A pod that crashes again and again must not restart a job that is well again and again."""
    member, late = [cluster.node(1, 3, last_call_timeout=0.3, scale_up_delay=60.0) for _ in range(2)]
    cluster.meet(member)

    joining = late.joins()
    cluster.seen(late)
    cluster.until("it knows that it was passed over", lambda: "runs with 1 members" in "".join(late.handler.story[-1:]))
    assert not cluster.seen(late).is_past_scale_up_delay
    assert cluster.register.announced_waiting_count == 0

    late.handler.leave("crashed")
    with pytest.raises(Exception, match="has left"):
        joining.result(within=SOON)
    assert member.handler.num_nodes_waiting() == 0


def test_each_round_has_a_store_of_its_own(cluster: HandlerCluster):
    nodes = [cluster.node(2, 2) for _ in range(2)]
    stores = [cluster.meet(*nodes)[0].store for _ in range(3)]
    assert [store[0] for store in stores] == [1, 2, 3]
    assert len({store[1] for store in stores}) == 3
    assert len({store[2] for store in stores}) == 3
    assert [assignment.round for assignment in nodes[0].stores.hosted] == [1, 2, 3]


def test_member_that_rejoins_makes_its_peer_restart_with_it(cluster: HandlerCluster):
    """World 2, maximum 2: one worker group fails and restarts, and its peer must hear of it."""
    nodes = [cluster.node(2, 2) for _ in range(2)]
    cluster.meet(*nodes)
    joining = nodes[1].joins()
    cluster.until("its peer is told", lambda: nodes[0].handler.num_nodes_waiting() == 1)
    cluster.meet(nodes[0])
    assert joining.result(within=SOON).world_size == 2


# --- spares ---------------------------------------------------------------------------------------------------


def with_a_spare(cluster: HandlerCluster):
    members = [cluster.node(2, 2), cluster.node(2, 2)]
    cluster.meet(*members)
    spare = cluster.node(2, 2)
    waiting = spare.joins()
    assert spare.event(NodeSpare).round == 1
    return members, spare, waiting


def test_a_spare_takes_the_place_of_a_member_that_leaves(cluster: HandlerCluster):
    members, spare, waiting = with_a_spare(cluster)
    assert [node.handler.num_nodes_waiting() for node in members] == [0, 0]
    assert spare.kinds() == ["NodeJoining", "NodeSpare"]
    members[0].handler.leave("its machine is needed elsewhere")
    cluster.until("the other is told", lambda: members[1].handler.num_nodes_waiting() > 0)
    cluster.meet(members[1])
    assert waiting.result(within=SOON).world_size == 2


def test_a_spare_exits_gracefully_when_the_job_ends(cluster: HandlerCluster):
    members, _, waiting = with_a_spare(cluster)
    assert members[0].handler.shutdown()
    with pytest.raises(RendezvousGracefulExitError) as told:
        waiting.result(within=SOON)
    assert told.value.message == (
        "This node was a spare of run 'job-7', which has ended without it (ended): shutdown() was called."
    )


# --- members that are lost ------------------------------------------------------------------------------------


def test_a_node_that_was_cut_off_learns_that_it_was_superseded(cluster: HandlerCluster):
    nodes = [cluster.node(1, 2) for _ in range(2)]
    cluster.meet(*nodes)
    cluster.lose(nodes[1])
    cluster.until("the survivor is told", lambda: nodes[0].handler.num_nodes_waiting() == 1)
    cluster.meet(nodes[0])
    nodes[1].backend.cut = False
    cluster.until("the other learns it", lambda: nodes[1].handler.num_nodes_waiting() == 1)
    cluster.until("its story says why", lambda: "superseded by round 2" in " ".join(nodes[1].handler.story))


def test_a_leave_is_seen_at_once_and_closes_nothing(cluster: HandlerCluster):
    nodes = [cluster.node(1, 2, keep_alive_interval=60.0) for _ in range(2)]
    cluster.meet(*nodes)
    assert nodes[0].handler.leave("SIGTERM")
    cluster.until("the survivor is told", lambda: nodes[1].handler.num_nodes_waiting() == 1)
    assert cluster.register.closed is None
    assert cluster.meet(nodes[1])[0].world_size == 1


# --- rank 0's store -------------------------------------------------------------------------------------------


def test_when_rank_0_cannot_open_its_store_it_says_so_and_the_rest_goes_on(cluster: HandlerCluster):
    rank0, *rest = [cluster.node(2, 3, addr) for addr in ("a", "b", "c")]
    rank0.stores.refuses_to_host = OSError("no port is free")
    joining = [node.joins() for node in (rank0, *rest)]
    with pytest.raises(RendezvousConnectionError, match="OSError: no port is free"):
        joining[0].result(within=SOON)
    infos = [waiting.result(within=SOON) for waiting in joining[1:]]
    assert sorted(info.rank for info in infos) == [0, 1]
    assert cluster.register.round == 2


def test_round_is_retried_if_a_member_cannot_reach_its_store(cluster: HandlerCluster):
    nodes = [cluster.node(2, 2) for _ in range(2)]
    nodes[1].stores.refuses_to_connect.append(TimeoutError("no route to host"))
    joining = [node.joins() for node in nodes]
    assert "could not be reached: no route to host" in nodes[1].event(RoundGivenUp).reason
    info = joining[1]
    # The other has returned, and is told by its agent's next look that its peer is back at the barrier.
    joining[0].result(within=SOON)
    cluster.until("the first is told", lambda: nodes[0].handler.num_nodes_waiting() > 0)
    cluster.meet(nodes[0])
    assert info.result(within=SOON).store[0] == 2


def test_a_join_that_times_out_beside_a_node_with_another_run_key_says_so(cluster: HandlerCluster):
    other, ours = cluster.node(2, 2, run_key="one"), cluster.node(2, 2, run_key="two")
    other.joins()
    cluster.until("the other has come", other.handler.backend.count)
    with pytest.raises(RendezvousTimeoutError, match="Ignored 1 node with another run_key"):
        ours.handler.next_rendezvous(timeout=0.1)
