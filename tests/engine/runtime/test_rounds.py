"""Handlers with real threads: how they meet, grow, shrink, and stand by."""

from __future__ import annotations

import pytest

from rdzv_core.errors import RendezvousConnectionError, RendezvousGracefulExitError, RendezvousTimeoutError
from rdzv_core.events import NodeSpare, RoundGivenUp
from tests.engine.runtime.party import SOON, Party


def test_the_ranks_follow_the_addresses(party: Party):
    guests = [party.guest(1, 3, addr) for addr in ("host-c", "host-a", "host-b")]
    infos = party.meet(*guests)
    assert [info.rank for info in infos] == [2, 0, 1], "by address"
    assert {info.world_size for info in infos} == {3}
    assert len({info.store for info in infos}) == 1
    assert [guest.handler.num_nodes_waiting() for guest in guests] == [0, 0, 0]


def test_only_rank_0_hosts_and_all_learn_where(party: Party):
    guests = [party.guest(2, 2, addr) for addr in ("host-b", "host-a")]
    infos = party.meet(*guests)
    assert [len(guest.stores.hosted) for guest in guests] == [0, 1]
    port = party.register.bootstrap.port
    assert [info.store[2] for info in infos] == [port, port]
    for info in infos:
        assert info.bootstrap_store_info.master_addr == "127.0.0.1"
        assert info.bootstrap_store_info.master_port == port


def test_a_newcomer_waits_for_the_scale_up_delay(party: Party):
    """A pod that crashes again and again must not restart a job that is well again and again."""
    member, late = [party.guest(1, 3, last_call_timeout=0.3, scale_up_delay=60.0) for _ in range(2)]
    party.meet(member)
    joining = late.joins()
    party.seen(late)
    party.until("it knows that it was passed over", lambda: "runs with 1 members" in "".join(late.handler.story[-1:]))
    assert not party.seen(late).steady
    assert party.register.waiting == 0
    late.handler.leave("crashed")
    with pytest.raises(Exception, match="has left"):
        joining.result(within=SOON)
    assert member.handler.num_nodes_waiting() == 0


def test_each_round_has_a_store_of_its_own(party: Party):
    guests = [party.guest(2, 2) for _ in range(2)]
    stores = [party.meet(*guests)[0].store for _ in range(3)]
    assert [store[0] for store in stores] == [1, 2, 3]
    assert len({store[1] for store in stores}) == 3
    assert len({store[2] for store in stores}) == 3
    assert [assignment.round for assignment in guests[0].stores.hosted] == [1, 2, 3]


def test_a_member_that_comes_back_is_waited_for(party: Party):
    """World 2, maximum 2: one worker group fails and restarts, and its peer must hear of it."""
    guests = [party.guest(2, 2) for _ in range(2)]
    party.meet(*guests)
    joining = guests[1].joins()
    party.until("its peer is told", lambda: guests[0].handler.num_nodes_waiting() == 1)
    party.meet(guests[0])
    assert joining.result(within=SOON).world_size == 2


# --- spares ---------------------------------------------------------------------------------------------------


def with_a_spare(party: Party):
    members = [party.guest(2, 2), party.guest(2, 2)]
    party.meet(*members)
    spare = party.guest(2, 2)
    waiting = spare.joins()
    assert spare.event(NodeSpare).round == 1
    return members, spare, waiting


def test_a_spare_takes_the_place_of_a_member_that_leaves(party: Party):
    members, spare, waiting = with_a_spare(party)
    assert [guest.handler.num_nodes_waiting() for guest in members] == [0, 0]
    assert spare.kinds() == ["NodeJoining", "NodeSpare"]
    members[0].handler.leave("its machine is needed elsewhere")
    party.until("the other is told", lambda: members[1].handler.num_nodes_waiting() > 0)
    party.meet(members[1])
    assert waiting.result(within=SOON).world_size == 2


def test_a_spare_leaves_in_peace_when_the_job_ends(party: Party):
    members, _, waiting = with_a_spare(party)
    assert members[0].handler.shutdown()
    with pytest.raises(RendezvousGracefulExitError) as told:
        waiting.result(within=SOON)
    assert told.value.message == (
        "This node was a spare of run 'job-7', which has ended without it (ended): shutdown() was called."
    )


# --- members that are lost ------------------------------------------------------------------------------------


def test_a_node_that_was_cut_off_learns_that_it_was_superseded(party: Party):
    guests = [party.guest(1, 2) for _ in range(2)]
    party.meet(*guests)
    party.lose(guests[1])
    party.until("the survivor is told", lambda: guests[0].handler.num_nodes_waiting() == 1)
    party.meet(guests[0])
    guests[1].line.cut = False
    party.until("the other learns it", lambda: guests[1].handler.num_nodes_waiting() == 1)
    party.until("its story says why", lambda: "superseded by round 2" in " ".join(guests[1].handler.story))


def test_a_leave_is_seen_at_once_and_closes_nothing(party: Party):
    guests = [party.guest(1, 2, keep_alive_interval=60.0) for _ in range(2)]
    party.meet(*guests)
    assert guests[0].handler.leave("SIGTERM")
    party.until("the survivor is told", lambda: guests[1].handler.num_nodes_waiting() == 1)
    assert party.register.closed is None
    assert party.meet(guests[1])[0].world_size == 1


# --- rank 0's store -------------------------------------------------------------------------------------------


def test_when_rank_0_cannot_open_its_store_it_says_so_and_the_rest_goes_on(party: Party):
    rank0, *rest = [party.guest(2, 3, addr) for addr in ("a", "b", "c")]
    rank0.stores.refuses_to_host = OSError("no port is free")
    joining = [guest.joins() for guest in (rank0, *rest)]
    with pytest.raises(RendezvousConnectionError, match="OSError: no port is free"):
        joining[0].result(within=SOON)
    infos = [waiting.result(within=SOON) for waiting in joining[1:]]
    assert sorted(info.rank for info in infos) == [0, 1]
    assert party.register.round == 2


def test_a_store_that_cannot_be_reached_costs_a_round_and_no_more(party: Party):
    guests = [party.guest(2, 2) for _ in range(2)]
    guests[1].stores.refuses_to_connect.append(TimeoutError("no route to host"))
    joining = [guest.joins() for guest in guests]
    assert "could not be reached: no route to host" in guests[1].event(RoundGivenUp).reason
    info = joining[1]
    # The other has returned, and is told by its agent's next look that its peer is back at the barrier.
    joining[0].result(within=SOON)
    party.until("the first is told", lambda: guests[0].handler.num_nodes_waiting() > 0)
    party.meet(guests[0])
    assert info.result(within=SOON).store[0] == 2


def test_a_join_that_times_out_beside_a_node_with_another_run_key_says_so(party: Party):
    other, ours = party.guest(2, 2, run_key="one"), party.guest(2, 2, run_key="two")
    other.joins()
    party.until("the other has come", other.handler.backend.count)
    with pytest.raises(RendezvousTimeoutError, match="Ignored 1 node with another run_key"):
        ours.handler.next_rendezvous(timeout=0.1)
