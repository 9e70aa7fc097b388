"""A client's thread: every job gets a result or an error, however the thread ends."""

import threading

import pytest
from rdzv_c10d.client_thread import ClientThread, NotStarted

from rdzv_core import RendezvousConnectionError
from tests.shortages import no_threads

SOON = 20.0


def test_jobs_run_in_order_and_keep_their_own_errors():
    thread = ClientThread(lambda: ([], None))
    for number in range(3):
        thread.submit(lambda client, number=number: client.append(number))
    assert thread.submit(list).result(SOON) == [0, 1, 2]
    with pytest.raises(ZeroDivisionError):
        thread.submit(lambda _: 1 / 0).result(SOON)
    thread.stop()
    assert thread.join(SOON)


def test_stop_refuses_queued_jobs():
    thread, begun, may_end = ClientThread(lambda: (None, None)), threading.Event(), threading.Event()
    first = thread.submit(lambda _: begun.set() or may_end.wait(SOON))
    others = [thread.submit(list) for _ in range(2)]
    assert begun.wait(SOON)
    thread.stop()
    may_end.set()
    assert first.result(SOON) is True
    for future in others:
        with pytest.raises(NotStarted):
            future.result(SOON)


def test_job_submitted_after_stop_is_refused():
    thread = ClientThread(lambda: (None, None))
    thread.stop()
    assert thread.join(SOON)
    with pytest.raises(NotStarted):
        thread.submit(list).result(SOON)


def test_a_cancelled_job_does_not_end_the_thread():
    thread, begun, may_end = ClientThread(lambda: (None, None)), threading.Event(), threading.Event()
    cancelled = [thread.submit(lambda _: begun.set() or may_end.wait(SOON)), thread.submit(lambda _: 1 / 0)]
    assert begun.wait(SOON)
    assert all(future.cancel() for future in cancelled)
    may_end.set()
    assert thread.submit(lambda _: "next").result(SOON) == "next"
    thread.stop()


def test_if_connecting_fails_every_job_gets_that_error():
    thread = ClientThread(lambda: 1 / 0)
    with pytest.raises(ZeroDivisionError):
        thread.connected.result(SOON)
    with pytest.raises(ZeroDivisionError):
        thread.submit(list).result(SOON)
    thread.stop()
    assert thread.join(SOON)
    with pytest.raises(NotStarted):
        thread.submit(list).result(SOON)


def test_refused_thread_is_an_outage_that_names_the_limit():
    with no_threads(), pytest.raises(RendezvousConnectionError, match="ulimit -u") as failure:
        ClientThread(lambda: (None, None))
    assert not failure.value.permanent
    assert not failure.value.maybe_applied
