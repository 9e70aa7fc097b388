"""Which thread does what."""

from __future__ import annotations

import threading

import pytest

from rdzv_core.errors import RendezvousClosedError
from rdzv_engine.node.orders import Leave, Look, Nudge
from rdzv_engine.runtime.promises import Reply
from tests.engine.runtime.party import BRISK, SOON, Party

ASLEEP = {"keep_alive_interval": 1000.0}
"""The session's own thread does not wake by itself during a test."""


def resting_member(party: Party):
    guests = [party.guest(2, 2, **ASLEEP) for _ in range(2)]
    party.meet(*guests)
    guest = next(guest for guest in guests if guest.handler._session.lease.tenure is None)
    guest.handler.is_closed()
    party.until("it sleeps", lambda: not guest.handler._runner._session_lock.locked())
    return guest, guest.handler._runner


def hang_once(guest) -> tuple[threading.Event, list[threading.Thread]]:
    """Its next connection to rank 0 hangs until the event is set. The list gets the thread."""
    connect, goes_on, hanging = guest.stores.connect, threading.Event(), []

    def hang(*given):
        guest.stores.connect = connect
        hanging.append(threading.current_thread())
        goes_on.wait(2 * SOON)
        return connect(*given)

    guest.stores.connect = hang
    return goes_on, hanging


@pytest.fixture
def hanging_watcher(party: Party, monkeypatch):
    """Repeats rounds until a watcher connects: it does not if the push finds the session busy."""
    monkeypatch.setattr("rdzv_engine.node.waiting.WaitReports.report", lambda _: ())  # its timer would wake the session
    first, second = (party.guest(2, 2, join=1000.0, bootstrap_timeout=1000.0, **ASLEEP) for _ in range(2))
    leading = first.joins()
    party.seen(first)
    party.meet(second)
    leading.result(within=SOON)
    for _ in range(100):
        goes_on, hanging = hang_once(second)
        joining = second.joins()
        party.until("it is back", lambda: party.register.waiting)
        first.joins().result(within=SOON)
        (thread,) = party.until("it connects", hanging.copy)
        if thread.name == "rdzv-register":
            return first, second, joining, goes_on
        goes_on.set()
        joining.result(within=SOON)
    raise AssertionError("the thread that reads the push never connects")


def test_a_node_whose_watcher_hangs_at_rank_0_still_sees_the_register(party: Party, hanging_watcher):
    first, _, joining, goes_on = hanging_watcher
    first.handler.set_closed()
    with pytest.raises(RendezvousClosedError):
        joining.result(within=SOON)
    goes_on.set()
    party.until("each node has one watcher", lambda: party.threads().count("rdzv-register") == 2)


def test_a_connection_that_hangs_does_not_delay_the_next_round(party: Party, hanging_watcher):
    first, second, joining, goes_on = hanging_watcher
    party.lose(first)
    third = party.guest(2, 2, **ASLEEP).joins()
    assert {joining.result(within=SOON).rank, third.result(within=SOON).rank} == {0, 1}
    assert second.handler.round == first.handler.round + 1
    goes_on.set()


def test_the_thread_that_brings_news_runs_the_session_and_a_users_thread_never_does(party: Party):
    guest, runner = resting_member(party)
    get_state, readers = guest.line.get_state, set()
    guest.line.get_state = lambda: readers.add(threading.current_thread()) or get_state()
    guest.handler.is_closed()
    assert readers
    assert threading.current_thread() not in readers
    party.until(
        "this thread reads", lambda: runner._deliver(Look(SOON, Reply())) or threading.current_thread() in readers
    )


def test_a_time_that_was_set_in_another_thread_is_kept(party: Party):
    guest, runner = resting_member(party)
    keep_alive, is_sent = guest.line.keep_alive, threading.Event()
    guest.line.keep_alive = lambda *args, **kwargs: is_sent.set() or keep_alive(*args, **kwargs)
    runner._deliver(Nudge())
    assert is_sent.wait(SOON)


def test_a_session_that_ends_in_another_thread_is_closed(party: Party):
    _, runner = resting_member(party)
    runner._deliver(Leave("it is time", SOON))
    assert runner.join(SOON)


def test_rounds_go_on_while_no_thread_can_be_started_for_a_task_or_a_watcher(party: Party, monkeypatch):
    start = threading.Thread.start

    def refuse(thread):
        if thread.name in ("rdzv-task", "rdzv-register"):
            raise RuntimeError("can't start new thread")
        start(thread)

    guests = [party.guest(2, 2, options=BRISK) for _ in range(2)]
    with monkeypatch.context() as patch:
        patch.setattr(threading.Thread, "start", refuse)
        assert [info.rank for info in party.meet(*guests)] == [0, 1]
    party.until("each node has its watcher", lambda: party.threads().count("rdzv-register") == 2)
