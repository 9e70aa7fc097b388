"""What a node bears, and what it says when it can bear it no longer."""

from __future__ import annotations

import pickle
import re
import threading
from types import SimpleNamespace
from typing import Any

import pytest

from rdzv_core.errors import (
    RendezvousConnectionError,
    RendezvousError,
    RendezvousStateError,
    RendezvousTimeoutError,
)
from rdzv_core.events import RegisterRepublished, StoreBack, StoreLost
from rdzv_engine.node.base.orders import Nudge
from rdzv_engine.runtime.watchers import WATCH_SECONDS
from tests.engine.runtime.handlers import BRISK, PATIENT, RUN, SOON, HandlerCluster, HandlerNode


def about(node: HandlerNode, error: RendezvousError) -> None:
    """Every error of a join says whom it happened to, and how it came to that."""
    assert (error.run_id, error.node_id, error.backend) == (RUN, node.handler.node_id, "memory")
    assert error.story
    assert str(error) == error.message
    again = pickle.loads(pickle.dumps(error))
    assert type(again) is type(error)
    assert (str(again), again.__dict__) == (str(error), error.__dict__)


def test_job_survives_a_store_outage_without_a_restart(cluster: HandlerCluster):
    nodes = [cluster.node(1, 2, options=BRISK) for _ in range(2)]
    cluster.meet(*nodes)
    revision = cluster.register.revision

    cluster.store.cut()
    for node in nodes:
        assert "cut off" in node.event(StoreLost).error
    assert [node.handler.num_nodes_waiting() for node in nodes] == [0, 0]

    cluster.store.mend()
    for node in nodes:
        assert node.event(StoreBack).outage > 0
    cluster.until("both are known again", lambda: len(cluster.records) == 2)
    assert [node.handler.num_nodes_waiting() for node in nodes] == [0, 0]
    assert cluster.register.revision == revision


@pytest.mark.needs_torch
def test_rank_0_reports_a_member_alive_that_is_cut_off_only_from_the_store(cluster: HandlerCluster):
    """Rank 0 keeps that up for as long as the member lives, so a slow machine changes nothing."""
    often = {"keep_alive_interval": 0.2, "keep_alive_max_attempt": 10}
    nodes = [cluster.node(2, 2, "127.0.0.1", has_network=True, **often) for _ in range(2)]
    ranks = [info.rank for info in cluster.meet(*nodes)]
    first, second = (nodes[ranks.index(rank)] for rank in range(2))

    second.backend.cut = True
    cluster.until("it reports the cut-off member", lambda: cluster.seen(first).report.cut_off_ranks == (1,))


def test_job_survives_a_wiped_store_without_a_restart(cluster: HandlerCluster):
    nodes = [cluster.node(1, 2, options=BRISK) for _ in range(2)]
    cluster.meet(*nodes)
    before = cluster.register
    cluster.store.wipe()
    cluster.until("the register is back", lambda: cluster.register is not None)
    cluster.until("both are known again", lambda: len(cluster.records) == 2)
    after = cluster.register
    assert (after.life, after.round_id, after.rank_0_address) == (before.life, before.round_id, before.rank_0_address)
    assert [node.handler.num_nodes_waiting() for node in nodes] == [0, 0]
    cluster.until("a node reports it", lambda: any(isinstance(e, RegisterRepublished) for g in nodes for e in g.events))


def test_the_error_after_the_outage_timeout_describes_the_outage(cluster: HandlerCluster):
    node = cluster.node(1, 1, options=BRISK, store_outage_timeout=0.5)
    cluster.meet(node)
    cluster.store.cut()

    def told() -> RendezvousError | None:
        try:
            assert node.handler.num_nodes_waiting() == 0
        except RendezvousError as error:
            return error
        return None

    error = cluster.until("it raises", told)
    assert isinstance(error, RendezvousConnectionError)
    assert "has not answered for" in error.message
    assert "longer than store_outage_timeout; the last cause: The store is cut off" in error.message
    assert any("in round 1 as rank 0 of 1" in line for line in error.story)
    assert any("the backend does not answer" in line for line in error.story)
    about(node, error)


def test_a_join_ends_when_the_store_was_never_reached(cluster: HandlerCluster):
    cluster.store.cut()
    node = cluster.node(1, 1, join=0.5)
    with pytest.raises(RendezvousConnectionError) as told:
        node.handler.next_rendezvous()
    where = "The memory backend of run 'job-7'"
    assert re.match(rf"{where} could not be reached in \d+ s and \d+ attempts; the last cause: ", told.value.message)
    assert "the last cause: The store is cut off" in told.value.message
    about(node, told.value)


def test_a_store_that_comes_late_is_waited_for(cluster: HandlerCluster):
    cluster.store.cut()
    node = cluster.node(1, 1, last_call_timeout=0.1)
    joining = node.joins()
    node.event(StoreLost)
    cluster.store.mend()
    assert joining.result(within=SOON).world_size == 1


def test_a_permanent_error_ends_the_join_at_once(cluster: HandlerCluster):
    node = cluster.node(1, 1, join=600.0)
    node.backend.cut = node.backend.permanent = True
    with pytest.raises(RendezvousConnectionError, match="The cable is cut") as told:
        node.joins().result(within=SOON)
    assert told.value.permanent
    about(node, told.value)


def test_set_closed_and_is_closed_time_out_during_an_outage(cluster: HandlerCluster):
    node = cluster.node(1, 1, close_timeout=0.3)
    cluster.meet(node)
    cluster.store.cut()
    for call in (node.handler.set_closed, node.handler.is_closed):
        with pytest.raises(RendezvousConnectionError, match="could not be reached") as told:
            call()
        about(node, told.value)
    assert cluster.register.closed is None


def test_set_closed_succeeds_although_a_reply_is_lost(cluster: HandlerCluster):
    node = cluster.node(1, 1)
    cluster.meet(node)
    cluster.store.lose_answers(1)
    node.handler.set_closed()
    assert cluster.register.closed.by == node.handler.node_id


def test_unreadable_register_fails_the_join_with_a_state_error(cluster: HandlerCluster):
    cluster.store.poke(RUN, b"\x80\x04\x95 a pickle")
    node = cluster.node(1, 1)
    with pytest.raises(RendezvousStateError, match="The register in the backend cannot be read") as told:
        node.handler.next_rendezvous()
    about(node, told.value)


def test_settings_mismatch_error_shows_the_settings_of_both_sides(cluster: HandlerCluster):
    cluster.meet(cluster.node(1, 1, options=BRISK))  # the refusal takes a TTL
    other = cluster.node(2, 4, options=BRISK)
    with pytest.raises(RendezvousStateError) as told:
        other.handler.next_rendezvous()
    assert "(nodes 1:1, keep-alive every 0.5 s, dead after 10 s)" in told.value.message
    assert "(nodes 2:4, keep-alive every 0.5 s, dead after 10 s)" in told.value.message
    assert "same --nnodes and keep-alive options, or use another run id" in told.value.message
    about(other, told.value)
    cluster.until("it has withdrawn", lambda: other.handler.node_id not in cluster.records)


def test_overlong_address_fails_only_its_own_node(cluster: HandlerCluster):
    node = cluster.node(1, 1, "x" * 300)
    with pytest.raises(RendezvousStateError, match="could not be read by the others") as told:
        node.handler.next_rendezvous()
    about(node, told.value)
    assert cluster.meet(cluster.node(1, 1, last_call_timeout=0.1))[0].world_size == 1


def test_join_timeout_error_carries_the_context_of_its_node(cluster: HandlerCluster):
    node = cluster.node(2, 2, join=0.3)
    with pytest.raises(RendezvousTimeoutError) as told:
        node.handler.next_rendezvous()
    about(node, told.value)


@pytest.fixture
def alone(cluster: HandlerCluster, monkeypatch: pytest.MonkeyPatch) -> HandlerNode:
    """A node with a short TTL. After a fault it rests for a moment, and leads again after a TTL."""
    monkeypatch.setattr("rdzv_engine.runtime.runner.FAULT_PAUSE", 0.1)
    return cluster.node(1, 1, options=PATIENT, keep_alive_interval=0.2, keep_alive_max_attempt=3)


def test_an_internal_error_fails_waiting_calls_and_the_node_goes_on(alone: HandlerNode, caplog, monkeypatch):
    with monkeypatch.context() as faulty:
        faulty.setattr(alone.backend, "announce", lambda *args: None)
        for _ in range(2):
            with pytest.raises(RendezvousError, match="hit an internal error in rdzv_core: TypeError: ") as told:
                alone.handler.next_rendezvous()
            assert type(told.value) is RendezvousError
    assert caplog.text.count("error in rdzv_core interrupted the rendezvous") == 1, "the same one is told once"
    assert alone.handler.next_rendezvous().world_size == 1


@pytest.mark.parametrize("kind", [SystemExit, StopIteration])
def test_unusual_backend_exception_is_an_internal_error_and_the_node_recovers(alone: HandlerNode, monkeypatch, kind):
    def announce(*_: Any, **__: Any) -> None:
        raise kind

    with monkeypatch.context() as faulty:
        faulty.setattr(alone.backend, "announce", announce)
        with pytest.raises(RendezvousError, match=f"hit an internal error .*{kind.__name__}"):
            alone.handler.next_rendezvous()
    assert alone.handler.next_rendezvous().world_size == 1


def test_internal_error_does_not_stop_the_workers_and_the_node_recovers(cluster: HandlerCluster, caplog, monkeypatch):
    """They may end well without another round; torch's agent would stop them at once for an error here."""
    nodes = [cluster.node(1, 2) for _ in range(2)]
    cluster.meet(*nodes)
    keep_alive, faults, rests, may_go_on = nodes[1].backend.keep_alive, [1], threading.Event(), threading.Event()

    def faulty_once(*args: Any, **kwargs: Any) -> Any:
        return faults.pop() if faults else keep_alive(*args, **kwargs)

    def rest(_: float) -> None:
        rests.set()
        may_go_on.wait(SOON)

    monkeypatch.setattr("rdzv_engine.runtime.runner.time", SimpleNamespace(sleep=rest))
    monkeypatch.setattr(nodes[1].backend, "keep_alive", faulty_once)
    nodes[1].handler._runner.post(Nudge())
    assert rests.wait(SOON)
    cluster.lose(nodes[1])
    cluster.until("it is taken for dead", lambda: nodes[0].handler.num_nodes_waiting() > 0)
    assert "An internal error in rdzv_core interrupted" in caplog.text
    assert nodes[1].handler.num_nodes_waiting() == 0
    nodes[1].backend.cut = False
    may_go_on.set()
    cluster.until("it is known again", lambda: len(cluster.records) == 2)
    nodes[1].handler.leave("the test is over")


def test_leader_with_an_internal_error_lets_another_node_lead(cluster: HandlerCluster, monkeypatch):
    nodes = [cluster.node(1, 3) for _ in range(3)]
    cluster.meet(*nodes)
    (leader,) = [node for node in nodes if node.handler._session.lease.term is not None]
    other, doomed = [node for node in nodes if node is not leader]
    monkeypatch.setattr("rdzv_engine.runtime.runner.FAULT_PAUSE", 0.1)
    monkeypatch.setattr(leader.handler._session, "_lead", lambda *_, **__: 1 / 0)
    doomed.handler.leave("its machine is needed elsewhere")
    cluster.until("another has led", lambda: other.handler.num_nodes_waiting() > 0)
    monkeypatch.undo()
    cluster.meet(leader, other)


def test_internal_error_that_lasts_a_ttl_ends_the_node(cluster: HandlerCluster, alone: HandlerNode, monkeypatch):
    cluster.meet(alone)
    monkeypatch.setattr(alone.handler._session.follower, "follow_register", lambda *_: 1 / 0)
    cluster.until("its session has ended", lambda: alone.handler._runner.ended)
    cluster.until("its record is gone", lambda: not cluster.records)
    for call in (alone.handler.num_nodes_waiting, alone.handler.next_rendezvous):
        with pytest.raises(RendezvousError, match="hit an internal error in tests: ZeroDivisionError"):
            call()


@pytest.mark.filterwarnings("ignore::pytest.PytestUnhandledThreadExceptionWarning")
@pytest.mark.parametrize("is_spare", [False, True])
def test_node_whose_session_thread_has_died_fails_its_calls(cluster: HandlerCluster, monkeypatch, is_spare):
    member = cluster.node(1, 1)
    cluster.meet(member)
    node = cluster.node(1, 1) if is_spare else member
    runner = node.handler._runner
    watch_register = runner._watchers.watch_register

    def fail_in_session_thread() -> None:
        if threading.current_thread().name == "rdzv-session":
            raise MemoryError
        watch_register()

    monkeypatch.setattr(runner._watchers, "watch_register", fail_in_session_thread)
    if not is_spare:
        runner.post(Nudge())
        cluster.until("its session has ended", lambda: runner.ended)

    for call in (node.handler.next_rendezvous, node.handler.num_nodes_waiting):
        with pytest.raises(RendezvousError, match="hit an internal error in tests: MemoryError"):
            call()

    session_threads = [thread for thread in threading.enumerate() if thread.name == "rdzv-session"]
    member.handler.leave("the test is over")
    for thread in session_threads:  # otherwise the exception might be reported during another test
        thread.join(SOON)


def test_leave_returns_despite_a_persistent_internal_error(cluster: HandlerCluster, alone: HandlerNode, monkeypatch):
    cluster.meet(alone)
    for name in ("keep_alive", "withdraw"):
        monkeypatch.setattr(alone.backend, name, lambda *args, **kwargs: 1 / 0)
    assert alone.handler.leave("it is time", timeout=0.5) is False, "the backend does not know"


def test_a_node_whose_waits_always_raise_logs_it_and_goes_on(cluster: HandlerCluster, caplog, monkeypatch):
    """It then hears of changes with its next keep-alive."""
    nodes = [cluster.node(2, 2, options=BRISK) for _ in range(2)]
    monkeypatch.setattr(nodes[1].backend, "wait_state", lambda: None)
    assert {info.world_size for info in cluster.meet(*nodes)} == {2}
    nodes[0].handler.leave("gone")
    cluster.until("the other is told", lambda: nodes[1].handler.num_nodes_waiting() == 1)
    cluster.until("it is logged", lambda: "has raised an unexpected error in a wait for changes" in caplog.text)


@pytest.mark.parametrize("call", ["wait_state", "roster"])
def test_a_watcher_goes_on_after_stray_errors_and_logs_them_once(
    cluster: HandlerCluster, caplog, monkeypatch, call: str
):
    # No keep-alive comes during the test, so only the watchers can show a change.
    node, other = (cluster.node(2, 2, keep_alive_interval=600.0) for _ in range(2))
    errors = [KeyError(f"request {number} was throttled") for number in range(2)]
    real_call = getattr(node.backend, call)
    went_on = threading.Event()

    def throttled_call(*arguments):
        is_watcher = arguments[1:] == (WATCH_SECONDS,)
        if is_watcher:
            if errors:
                raise errors.pop()
            went_on.set()
        return real_call(*arguments)

    monkeypatch.setattr(node.backend, call, throttled_call)
    joining = node.joins()
    assert went_on.wait(SOON)
    cluster.meet(other)
    assert joining.result(within=SOON).world_size == 2
    assert [record.exc_info[0] for record in caplog.records if record.exc_info] == [KeyError]
