"""Which thread does what."""

from __future__ import annotations

import threading

from rdzv_core.engine.orders import Leave, Look, Nudge
from rdzv_core.runtime.promises import Reply
from rdzv_core.runtime.threads import SideTasks
from tests.runtime.party import SOON, Party

ASLEEP = {"keep_alive_interval": 1000.0}
"""The session's own thread does not wake by itself during a test."""


def resting_member(party: Party):
    guests = [party.guest(2, 2, **ASLEEP) for _ in range(2)]
    party.meet(*guests)
    guest = next(guest for guest in guests if guest.handler._session.lease.tenure is None)
    guest.handler.is_closed()
    party.until("it sleeps", lambda: not guest.handler._runner._running.locked())
    return guest, guest.handler._runner


def test_a_task_that_hangs_does_not_delay_the_next():
    tasks, has_run = SideTasks(), threading.Event()
    tasks.run(has_run.wait)
    tasks.run(has_run.set)
    tasks.close()
    assert has_run.wait(SOON)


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
