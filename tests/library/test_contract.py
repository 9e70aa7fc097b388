"""Each promise of torch's page on the rendezvous, on each backend. torch's own c10d handler is the control.

docs/extending/torch-names.md lists the differences that remain.
"""

from __future__ import annotations

import pytest
from rdzv_testing.suite import Waiting, eventually

from tests.library.runs import BACKENDS, CONTROL, SOON, Run, meet, results_of, start_joins
from tests.tiers import before_release

pytestmark = [
    pytest.mark.needs_torch,
    # torch's handler polls once a second.
    pytest.mark.parametrize("backend", [*BACKENDS, before_release(CONTROL)]),
]


def assert_one_world(infos: list) -> None:
    """These nodes, and no others, have the ranks of one round."""
    size = len(infos)
    assert sorted((info.rank, info.world_size) for info in infos) == [(rank, size) for rank in range(size)]


def await_waiting_node(members: list) -> None:
    for member in members:
        eventually("a member sees a waiting node", member.num_nodes_waiting, within=SOON)


# --- barrier


def test_barrier_the_maximum_meets_without_a_last_call(run: Run):
    assert_one_world(meet(run.handlers(3, 1, 3, last_call_timeout=600)))


def test_barrier_the_minimum_meets_after_the_last_call(run: Run):
    assert_one_world(meet(run.handlers(2, 2, 3, last_call_timeout=1)))


def test_barrier_fewer_than_the_minimum_time_out(run: Run):
    handlers = run.handlers(2, 3, 3, join_timeout=1)
    assert not any(handler.is_closed() for handler in handlers)  # so the timeout does not come while they connect

    for join in start_joins(handlers):
        with pytest.raises(run.api.RendezvousTimeoutError):
            join.result(within=SOON)


# --- exclusivity


def test_exclusivity_late_nodes_form_no_second_group(run: Run):
    handlers = run.handlers(4, 2, 4, last_call_timeout=1)
    members, late_nodes = handlers[:2], handlers[2:]
    meet(members)

    late_joins = start_joins(late_nodes)
    await_waiting_node(members)
    assert late_joins[0].blocks(2), "they have the minimum, and their last call is over"

    members[0].set_closed()
    for join in late_joins:
        with pytest.raises(run.api.RendezvousError):
            join.result(within=SOON)


# --- consistency


def test_consistency_all_agree_on_the_ranks_and_the_master_in_each_round(run: Run):
    handlers = run.handlers(3, 3, 3)
    for _ in range(2):
        infos = meet(handlers)
        assert_one_world(infos)
        masters = {(info.bootstrap_store_info.master_addr, info.bootstrap_store_info.master_port) for info in infos}
        assert len(masters) == 1


# --- fault tolerance


@pytest.mark.before_release
@pytest.mark.parametrize("dies_as", ["member", "waiting node"])
def test_fault_tolerance_the_others_meet_without_a_killed_node(run: Run, dies_as: str):
    options = {"last_call_timeout": 1, "keep_alive_interval": 1, "keep_alive_max_attempt": 8}
    survivors = run.handlers(2, 2, 3, **options)
    meet(survivors)
    victim = run.join_in_a_process(2, 3, **options)
    await_waiting_node(survivors)
    if dies_as == "member":
        eventually("a round with the third node", lambda: meet(survivors)[0].world_size == 3, within=SOON)

    victim.kill()
    victim.wait()

    def meet_alone() -> list | None:
        infos = meet(survivors)
        return infos if infos[0].world_size == 2 else None  # until its death is noticed, a node may get a rank

    assert_one_world(eventually("a round without the killed node", meet_alone, within=SOON))


# --- the shared store


def test_store_the_members_share_it_and_each_round_has_an_empty_one(run: Run):
    handlers = run.handlers(2, 2, 2)
    first, second = (info.store for info in meet(handlers))
    reading = Waiting(lambda: second.get("greeting"))
    first.set("greeting", "hello")
    assert reading.result(within=SOON) == b"hello"
    assert [first.add("count", 1), second.add("count", 1)] == [1, 2]

    for info in meet(handlers):
        assert not info.store.check(["greeting"])


# --- waiting nodes


def test_waiting_a_late_node_is_announced_and_is_in_the_next_round(run: Run, monkeypatch):
    if run.is_control:  # otherwise rank 0 of torch 2.13 never tells a late node its address
        monkeypatch.setenv("TORCH_DISABLE_SHARE_RDZV_TCP_STORE", "1")

    *members, late_node = run.handlers(3, 2, 3, last_call_timeout=5 if run.is_control else 1)
    meet(members)
    assert [member.num_nodes_waiting() for member in members] == [0, 0]

    late_join = start_joins([late_node])
    await_waiting_node(members)
    assert [member.num_nodes_waiting() for member in members] == [1, 1]

    assert_one_world(meet(members) + results_of(late_join))
    assert [member.num_nodes_waiting() for member in members] == [0, 0]


# --- closing


def test_closing_is_seen_by_all_and_no_node_can_join(run: Run):
    closer, member, newcomer = run.handlers(3, 2, 2)
    meet([closer, member])
    assert not member.is_closed()

    closer.set_closed()
    for handler in (closer, member, newcomer):
        eventually("the node sees the close", handler.is_closed, within=SOON)
        with pytest.raises(run.api.RendezvousClosedError):
            handler.next_rendezvous()


def test_closing_the_shutdown_of_a_member_closes_the_run(run: Run):
    first, second = run.handlers(2, 2, 2)
    meet([first, second])
    assert second.shutdown() is True
    eventually("the other sees the close", first.is_closed, within=SOON)


def test_closing_a_shutdown_before_the_first_join_refuses_it(run: Run):
    (handler,) = run.handlers(1, 1, 1)
    assert handler.shutdown() is True
    with pytest.raises(run.api.RendezvousClosedError):
        handler.next_rendezvous()
