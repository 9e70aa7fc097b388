"""The socket of a client: found, shut down, and never confused with another."""

from __future__ import annotations

import os
import socket
import subprocess
import sys
import threading
import time
from datetime import timedelta

import pytest
from rdzv_c10d.client_socket import ClientSocket, create_with_socket
from rdzv_c10d.client_thread import ClientThread
from rdzv_testing.suite import Waiting

from .stores import open_client, open_server

pytestmark = [pytest.mark.needs_torch, pytest.mark.timeout(60)]


@pytest.fixture(scope="module")
def server():
    return open_server()


def test_socket_shutdown_ends_a_blocked_call(server):
    client, client_socket = create_with_socket(lambda: open_client(server.port))
    waiting = Waiting(lambda: client.wait(["never"], timedelta(seconds=50)))
    assert waiting.blocks()
    assert client_socket is not None
    client_socket.shut_down()
    with pytest.raises(RuntimeError):
        waiting.result()
    client_socket.shut_down()


def test_socket_shutdown_ignores_a_reused_descriptor(server):
    one, other = socket.socketpair()
    descriptor, stale = one.fileno(), os.fstat(one.fileno()).st_ino - 1
    with one, other:
        ClientSocket(descriptor, stale).shut_down()
        one.sendall(b"still there")
        assert other.recv(64) == b"still there"
    ClientSocket(descriptor, stale).shut_down()


def test_create_with_socket_returns_no_socket_if_two_were_opened(server):
    kept = []

    def create_two() -> object:
        kept.append(open_client(server.port))
        return open_client(server.port)

    assert create_with_socket(create_two)[1] is None


def test_disconnect_ends_a_blocked_thread(server):
    thread = ClientThread(lambda: create_with_socket(lambda: open_client(server.port)))
    begun = threading.Event()
    future = thread.submit(lambda client: begun.set() or client.wait(["never"], timedelta(seconds=50)))
    thread.connected.result(20)
    assert begun.wait(20)
    assert not thread.join(0.2)

    thread.stop()
    thread.disconnect()

    assert thread.join(20)
    with pytest.raises(RuntimeError):
        future.result(0)


END = """
import faulthandler, sys, time
faulthandler.dump_traceback_later(80)
from rdzv_core import RendezvousParameters
from rdzv_c10d import create_handler
handler = create_handler(RendezvousParameters("c10d", "", "run", 1, 1))
assert handler.next_rendezvous().rank == 0
if sys.argv[1] == "shutdown":
    assert handler.shutdown()
print(time.monotonic())
"""


@pytest.mark.before_release
@pytest.mark.slow
@pytest.mark.timeout(180)
@pytest.mark.parametrize("ending", ["shutdown", "no shutdown"])
def test_a_process_exits_cleanly_with_and_without_shutdown(ending):
    """A thread that is in a torch call when the interpreter exits would abort the process."""
    try:
        done = subprocess.run([sys.executable, "-c", END, ending], capture_output=True, text=True, timeout=120)
    except subprocess.TimeoutExpired as error:
        pytest.fail(f"it did not exit; its threads after 80 s:\n{(error.stderr or b'').decode()}")
    assert done.returncode == 0, done.stderr
    assert "terminate called" not in done.stderr
    assert time.monotonic() - float(done.stdout) < 30
