"""Calls end in time, and their errors name the host."""

from __future__ import annotations

import subprocess
import sys
from contextlib import ExitStack, closing

import pytest
from rdzv_c10d.commands import MAX_SIZE
from rdzv_c10d.coordination import C10dCoordinationBackend
from rdzv_c10d.hosting import EndpointSource
from rdzv_c10d.target import Target
from rdzv_testing.proxy import FaultProxy
from rdzv_testing.suite import Waiting, eventually

from rdzv_core.endpoint import parse_endpoint
from rdzv_core.errors import RendezvousConnectionError, RendezvousStateError

from .stores import open_server

pytestmark = [pytest.mark.needs_torch, pytest.mark.timeout(120)]

PATIENT, HASTY = 20.0, 0.2
"""Call timeouts: long enough for a busy machine, and short where no answer is expected."""


@pytest.fixture(scope="module")
def server():
    return open_server()


@pytest.fixture
def proxy(server):
    """Stands between the nodes and the host of the store."""
    with FaultProxy("127.0.0.1", server.port) as proxy:
        yield proxy


@pytest.fixture
def open_backend(proxy, request):
    run_id = request.node.name
    with ExitStack() as stack:

        def open_one() -> C10dCoordinationBackend:
            target = Target(endpoint=parse_endpoint(proxy.endpoint, default_port=0), is_host=False)
            backend = C10dCoordinationBackend(EndpointSource(target, run_id), run_id, call_timeout=PATIENT)
            return stack.enter_context(closing(backend))

        yield open_one


def fails(call) -> RendezvousConnectionError:
    with pytest.raises(RendezvousConnectionError) as failure:
        Waiting(call).result()
    return failure.value


def test_if_the_host_hangs_a_call_times_out_and_names_it(proxy, open_backend):
    backend = open_backend()
    backend.announce("n1", 1, b"", 300.0)

    proxy.half_open()
    backend._connection.call_timeout = HASTY
    failure = fails(lambda: backend.keep_alive("n1", 1, 300.0))
    assert proxy.endpoint in str(failure)
    assert "did not answer within 0.2 s" in str(failure)
    assert failure.maybe_applied

    proxy.mend()
    proxy.cut()
    backend._connection.call_timeout = PATIENT
    assert backend.keep_alive("n1", 1, 300.0).known


@pytest.mark.parametrize("connected", [True, False])
def test_if_the_host_answers_byte_by_byte_a_call_ends_in_time(proxy, open_backend, connected):
    backend = open_backend()
    if connected:
        backend.announce("n1", 1, b"", 300.0)
    backend._connection.call_timeout = HASTY
    proxy.drip = HASTY / 2
    failure = fails(backend.get_state)
    assert "did not answer within 0.2 s" in str(failure) or "still connecting" in str(failure)


def test_if_the_host_is_gone_calls_fail_at_once_and_name_it(proxy, open_backend, monkeypatch):
    monkeypatch.setattr("rdzv_c10d.client_socket.LOCK_TIMEOUT", PATIENT)  # a waiter blocks only if its socket is known
    backend = open_backend()
    backend.announce("n1", 1, b"", 60.0)
    waiting = Waiting(lambda: backend.wait_state(None, 300.0))
    eventually("the node waits", lambda: backend._state_waiter.is_blocked)
    proxy.die()
    with pytest.raises(RendezvousConnectionError, match="hosts the store has ended"):
        waiting.result()
    assert proxy.endpoint in str(fails(lambda: backend.keep_alive("n1", 1, 60.0)))
    failure = fails(backend.get_state)
    assert "nobody hosts a store there" in str(failure)
    assert "It was there before" in str(failure)

    empty = open_server()
    proxy.lead_to("127.0.0.1", empty.port)
    proxy.revive()
    answer = backend.keep_alive("n1", 1, 60.0)
    assert not answer.known
    assert answer.token is None


@pytest.mark.parametrize(("writes", "tries"), [(False, 2), (True, 1)])
def test_if_the_connection_breaks_a_read_is_retried_once_and_a_write_never(open_backend, writes, tries):
    connection, tried = open_backend()._connection, []

    def job(_):
        tried.append(True)
        raise RuntimeError("Connection reset by peer")

    failure = fails(lambda: connection.call("do the job", job, writes=writes))
    assert len(tried) == tries
    assert failure.maybe_applied == writes


def test_a_value_that_is_too_large_is_refused_before_it_is_sent(open_backend):
    backend = open_backend()
    with pytest.raises(RendezvousStateError, match="accepts at most 8000000"):
        backend.announce("n1", 1, b"x" * (MAX_SIZE + 1), 60.0)
    with pytest.raises(RendezvousStateError, match="accepts at most 8000000"):
        backend.set_state(b"x" * MAX_SIZE)
    assert backend.set_state(b"a small one")[2]


FORK = """
import os, sys
import torch.distributed as dist
from rdzv_c10d import C10dRendezvousBackend, client_socket
from rdzv_testing.suite import Waiting, eventually

server = dist.TCPStore("127.0.0.1", 0, is_master=True, wait_for_workers=False)
backend = C10dRendezvousBackend(dist.TCPStore("127.0.0.1", server.port, is_master=False), "run")
backend._connection.call_timeout = client_socket.LOCK_TIMEOUT = 20.0
token = backend.set_state(b"one")[1]
waiting = Waiting(lambda: backend.wait_state(token, 60.0))
eventually("the parent waits", lambda: backend._state_waiter.is_blocked)
begin, end = os.pipe()
child = os.fork()
if child == 0:
    waiting = Waiting(lambda: backend.wait_state(token, 60.0))
    eventually("the child waits", lambda: backend._state_waiter.is_blocked)
    os.write(end, b"!")
    result = waiting.result(within=30.0)
    backend.close()
    os._exit(0 if result and result[0] == b"two" else 1)
os.read(begin, 1)
backend.set_state(b"two", token)
assert waiting.result()[0] == b"two"
assert os.waitpid(child, 0)[1] == 0, "the child was not woken"
backend.close()
"""


@pytest.mark.slow
def test_a_forked_child_is_woken_too():
    done = subprocess.run([sys.executable, "-c", FORK], capture_output=True, text=True, timeout=110, check=False)
    assert done.returncode == 0, done.stderr
