"""Which thread does what."""

from __future__ import annotations

import threading

import pytest

from rdzv_core.errors import RendezvousClosedError
from rdzv_engine.node.base.orders import Leave, Look, Nudge
from rdzv_engine.runtime.promises import Reply
from tests.engine.runtime.handlers import BRISK, SOON, HandlerCluster

ASLEEP = {"keep_alive_interval": 1000.0}
"""The session's own thread does not wake by itself during a test."""


def resting_member(cluster: HandlerCluster):
    nodes = [cluster.node(2, 2, **ASLEEP) for _ in range(2)]
    cluster.meet(*nodes)
    node = next(node for node in nodes if node.handler._session.lease.term is None)
    node.handler.is_closed()
    cluster.until("it sleeps", lambda: not node.handler._runner._session_lock.locked())
    return node, node.handler._runner


def hang_once(node) -> tuple[threading.Event, list[threading.Thread]]:
    """Its next connection to rank 0 hangs until the event is set. The list gets the thread."""
    connect, goes_on, hanging = node.stores.connect, threading.Event(), []

    def hang(*given):
        node.stores.connect = connect
        hanging.append(threading.current_thread())
        goes_on.wait(2 * SOON)
        return connect(*given)

    node.stores.connect = hang
    return goes_on, hanging


@pytest.fixture
def hanging_watcher(cluster: HandlerCluster, monkeypatch):
    """Repeats rounds until a watcher connects: it does not if the push finds the session busy."""
    # The timer of these reports would wake the session.
    monkeypatch.setattr("rdzv_engine.node.follower.waiting.WaitReports.report", lambda _: ())
    first, second = (cluster.node(2, 2, join=1000.0, bootstrap_timeout=1000.0, **ASLEEP) for _ in range(2))
    leading = first.joins()
    cluster.seen(first)
    cluster.meet(second)
    leading.result(within=SOON)
    for _ in range(100):
        goes_on, hanging = hang_once(second)
        joining = second.joins()
        cluster.until("it is back", lambda: cluster.register.announced_waiting_count)
        first.joins().result(within=SOON)
        (thread,) = cluster.until("it connects", hanging.copy)
        if thread.name == "rdzv-register":
            return first, second, joining, goes_on
        goes_on.set()
        joining.result(within=SOON)
    raise AssertionError("the thread that reads the push never connects")


def test_node_sees_a_close_while_its_connection_to_rank_0_hangs(cluster: HandlerCluster, hanging_watcher):
    first, _, joining, goes_on = hanging_watcher
    first.handler.set_closed()
    with pytest.raises(RendezvousClosedError):
        joining.result(within=SOON)
    goes_on.set()
    cluster.until("each node has one watcher", lambda: cluster.threads().count("rdzv-register") == 2)


def test_a_connection_that_hangs_does_not_delay_the_next_round(cluster: HandlerCluster, hanging_watcher):
    first, second, joining, goes_on = hanging_watcher
    cluster.lose(first)
    third = cluster.node(2, 2, **ASLEEP).joins()
    assert {joining.result(within=SOON).rank, third.result(within=SOON).rank} == {0, 1}
    assert second.handler.round == first.handler.round + 1
    goes_on.set()


def test_session_runs_on_the_delivering_thread_and_never_on_the_users(cluster: HandlerCluster):
    node, runner = resting_member(cluster)
    get_state, readers = node.backend.get_state, set()
    node.backend.get_state = lambda: readers.add(threading.current_thread()) or get_state()
    node.handler.is_closed()
    assert readers
    assert threading.current_thread() not in readers
    cluster.until(
        "this thread reads", lambda: runner._deliver(Look(SOON, Reply())) or threading.current_thread() in readers
    )


def test_keep_alive_scheduled_from_another_thread_is_sent(cluster: HandlerCluster):
    node, runner = resting_member(cluster)
    keep_alive, is_sent = node.backend.keep_alive, threading.Event()
    node.backend.keep_alive = lambda *args, **kwargs: is_sent.set() or keep_alive(*args, **kwargs)
    runner._deliver(Nudge())
    assert is_sent.wait(SOON)


def test_a_session_that_ends_in_another_thread_is_closed(cluster: HandlerCluster):
    _, runner = resting_member(cluster)
    runner._deliver(Leave("it is time", SOON))
    assert runner.join(SOON)


def test_rounds_go_on_while_no_thread_can_be_started_for_a_task_or_a_watcher(cluster: HandlerCluster, monkeypatch):
    start = threading.Thread.start

    def refuse(thread):
        if thread.name in ("rdzv-task", "rdzv-register"):
            raise RuntimeError("can't start new thread")
        start(thread)

    nodes = [cluster.node(2, 2, options=BRISK) for _ in range(2)]
    with monkeypatch.context() as patch:
        patch.setattr(threading.Thread, "start", refuse)
        assert [info.rank for info in cluster.meet(*nodes)] == [0, 1]
    cluster.until("each node has its watcher", lambda: cluster.threads().count("rdzv-register") == 2)
