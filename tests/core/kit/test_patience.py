"""The limits of a client, and connections that are made in the background."""

from __future__ import annotations

import math
import socket
from concurrent.futures import Future
from queue import Queue
from time import monotonic

import pytest
from rdzv_testing.conformance import eventually

from rdzv_core.kit.dialling import dial
from rdzv_core.kit.patience import Connector, Patience, insisting, waiting_until

LONG = 60.0


def test_timeouts_grow_after_a_slow_answer_and_shrink_after_fast_ones():
    patience = Patience(2.0)
    patience.note_answer(4.0)
    assert (patience.answer_due(2.0, 0.0, 0.0), patience.silence) == (8.0, 8.0)
    patience.note_answer(1000.0)
    assert patience.answer_due(2.0, 0.0, 0.0) == patience.ttl
    for _ in range(3):
        patience.note_answer(0.001)
    assert (patience.answer_due(2.0, 0.0, 0.0), patience.silence) == (2.0, 5.0)


def test_late_success_extends_the_timeouts_for_a_minute(monkeypatch):
    now, patience = [0.0], Patience(2.0)
    monkeypatch.setattr("rdzv_core.kit.patience.monotonic", lambda: now[0])
    failed, late, quick = Future(), Future(), Future()
    assert not any(patience.wait_for(call, 0.0) for call in (failed, late))

    now[0] = 4.0
    failed.set_exception(TimeoutError())
    assert patience.delay == 0.0

    late.set_result(None)
    quick.set_result(None)
    for now[0], delay in ((5.0, 4.0), (63.0, 4.0), (65.0, 0.0)):
        assert patience.wait_for(quick, 0.0)
        assert patience.delay == delay


def test_answer_deadline_grows_with_server_activity_and_for_unrepeatable_requests():
    patience = Patience(2.0)
    with waiting_until(300.0):
        assert patience.answer_due(2.0, 0.0, patience.silent_at(20.0, 0)) == 25.0
        assert patience.answer_due(2.0, 0.0, patience.silent_at(0.0, 6_000_000)) == 65.0
        assert patience.answer_due(2.0, 0.0, patience.silent_at(1000.0, 0)) == 300.0
        with insisting():
            assert patience.answer_due(2.0, 0.0, patience.silent_at(0.0, 0)) == 300.0
    with insisting():
        assert patience.answer_due(2.0, 0.0, math.inf) == 2.0


class Attempts:
    """Attempts to connect that end when the test says so."""

    def __init__(self, timeout):
        self.begun, self.closed, self.patience = [], [], Patience(timeout, is_balanced=True)
        self.connector = Connector(self.patience, self.closed.append)

    def connect(self, _):
        self.begun.append(outcome := Queue())
        if isinstance(result := outcome.get(timeout=LONG), Exception):
            raise result
        return result

    def give_up(self, begun):
        with pytest.raises(TimeoutError):
            self.connector.take(self.connect, monotonic(), is_open=bool)
        eventually("the attempt runs", lambda: len(self.begun) == begun)

    def take(self):
        return self.connector.take(self.connect, monotonic() + LONG, is_open=bool)


def test_the_next_caller_gets_the_connection_of_one_that_gave_up():
    attempts = Attempts(LONG)
    for _ in range(3):
        attempts.give_up(begun=1)
    attempts.begun[0].put("first")
    assert (attempts.take(), len(attempts.begun)) == ("first", 1)


@pytest.mark.parametrize("outcome", [ConnectionRefusedError(), ""], ids=["failed", "closed since"])
def test_abandoned_failed_connection_attempt_does_not_fail_the_next_caller(outcome):
    attempts = Attempts(LONG)
    attempts.give_up(begun=1)
    attempts.begun[0].put(outcome)
    eventually("it has ended", lambda: all(one.done() for one in attempts.connector._unclaimed))
    attempts.give_up(begun=2)
    attempts.begun[1].put("second")


@pytest.mark.parametrize("winner", [0, 1])
def test_silent_connection_attempt_is_raced_by_a_second_and_the_loser_is_closed(winner):
    attempts = Attempts(LONG)
    attempts.give_up(begun=1)
    attempts.connector._unclaimed = {one: began - LONG for one, began in attempts.connector._unclaimed.items()}

    def connect(deadline):
        attempts.begun.append(Queue())
        attempts.begun[winner].put("winner")
        return attempts.begun[1].get(timeout=LONG)

    assert attempts.connector.take(connect, monotonic() + LONG / 2, is_open=bool) == "winner"
    attempts.begun[1 - winner].put("loser")
    eventually("it is closed", lambda: attempts.closed == ["loser"])


@pytest.mark.parametrize(("pauses", "expected"), [(1.5, 1), (4, 2)], ids=["slow", "dripping"])
def test_second_connection_attempt_is_delayed_if_the_server_accepted_the_first(pauses, expected):
    attempts, dialled = Attempts(LONG), Queue()

    def connect(deadline):
        with dial(*server.getsockname(), LONG) as connection:
            dialled.put(connection)
            return attempts.connect(deadline)

    with socket.create_server(("127.0.0.1", 0)) as server:
        with pytest.raises(TimeoutError):
            attempts.connector.take(connect, monotonic(), is_open=bool)
        connection = dialled.get(timeout=LONG)
        with server.accept()[0] as accepted:
            accepted.sendall(b"hello")
            connection.recv(1)
            attempts.connector._unclaimed = {
                one: began - pauses * LONG for one, began in attempts.connector._unclaimed.items()
            }
            with pytest.raises(TimeoutError):
                attempts.connector.take(connect, monotonic() + 0.5, is_open=bool)
            assert len(attempts.connector._unclaimed) == expected
            eventually("all have connected", lambda: len(attempts.begun) == expected)
    for outcome in attempts.begun:
        outcome.put("")


def test_a_connection_that_comes_after_the_close_is_closed():
    attempts = Attempts(LONG)
    attempts.give_up(begun=1)
    attempts.connector.close()
    attempts.begun[0].put("late")
    eventually("it is closed", lambda: attempts.closed == ["late"])
