"""A call waits while the store answers, and ends when the store falls silent. The store is real, the clock is fake."""

from __future__ import annotations

import math
import threading
from concurrent import futures
from types import SimpleNamespace

import pytest
from rdzv_c10d.connection import StoreConnection
from rdzv_c10d.source import GivenStore

from rdzv_core.errors import RendezvousConnectionError

from .stores import open_client, open_server

pytestmark = [pytest.mark.needs_torch, pytest.mark.timeout(120)]

CALL_TIMEOUT = 2.0
PATIENT = 60.0
NEVER = math.inf
START = -1000.0
"""The fake clock is behind the real one, so that ``Patience.wait_for`` returns at once."""


class SlowJob:
    """Repeats a command. Each one returns at its time, and time passes only while the caller waits for the job."""

    def __init__(self, command, times: list[float]) -> None:
        self.seconds = 0.0
        self._command = command
        self._count = len(times)
        self._times = list(times)
        self._may_send = threading.Semaphore(0)
        self._has_returned = threading.Semaphore(0)

    def run(self, client) -> str:
        for _ in range(self._count):
            assert self._may_send.acquire(timeout=PATIENT)
            self._command(client)
            self._has_returned.release()
        return "done"

    def wait(self, jobs, timeout: float) -> None:
        """Take the place of ``futures.wait``."""
        end = self.seconds + timeout
        while self._times and self._times[0] <= end:
            self.seconds = self._times.pop(0)
            self._may_send.release()
            assert self._has_returned.acquire(timeout=PATIENT)

        if self._times:
            self.seconds = end
        else:
            futures.wait(jobs, timeout=PATIENT)

    def finish(self) -> None:
        self._may_send.release(self._count)


def add(client) -> None:
    client.add("counter", 1)


def set_without_answer(client) -> None:
    client.set("key", b"value")


def each_second(count: int) -> list[float]:
    return [1.0 + second for second in range(count)]


CASES = {
    # name: the command, when each one returns, the node's TTL, the call's result, and when the call ends
    "a distant store": (add, each_second(8), 15, "done", 8),
    "a frozen store": (add, [NEVER], 15, None, 2),
    "a distant store that freezes": (add, [*each_second(5), NEVER], 15, None, 7),
    "commands that need no answer": (set_without_answer, each_second(8), 15, None, 2),
    "a job that outlasts the TTL": (add, each_second(30), 6, None, 6),
    "a job that outlasts the default TTL": (add, each_second(30), 300, None, 15),
}


@pytest.fixture(scope="module")
def server():
    return open_server()


@pytest.mark.parametrize(("command", "times", "ttl", "result", "seconds"), CASES.values(), ids=CASES)
def test_a_call_waits_while_the_store_answers(server, monkeypatch, command, times, ttl, result, seconds):
    job = SlowJob(command, times)
    monkeypatch.setattr("rdzv_c10d.connection.monotonic", lambda: START + job.seconds)
    monkeypatch.setattr("rdzv_c10d.connection.futures", SimpleNamespace(wait=job.wait, TimeoutError=TimeoutError))
    connection = StoreConnection(GivenStore(open_client(server.port)), CALL_TIMEOUT)
    connection.patience.ttl = ttl

    try:
        connection._get_thread().connected.result(PATIENT)  # connecting takes real time
        if result is None:
            with pytest.raises(RendezvousConnectionError, match="did not answer within 2 s"):
                connection.call("do the job", job.run)
        else:
            assert connection.call("do the job", job.run) == result
    finally:
        job.finish()
        connection.close(wake=lambda _client: None)

    assert job.seconds == seconds
