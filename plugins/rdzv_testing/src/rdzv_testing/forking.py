"""Runs a part of a law in a forked child, and notices if that touches a connection of its parent."""

from __future__ import annotations

import os
import signal
import socket
import stat
import traceback
import warnings
from collections.abc import Callable
from contextlib import suppress
from multiprocessing.connection import wait

import pytest

_DONE = b"done"


def in_a_child(call: Callable[[], None], *, within: float) -> None:
    """Make a call in a forked child. Fail if it raises, hangs, or writes to or shuts down a parent's socket.

    Two processes on one connection get wrong answers only now and then. So the child's inherited sockets lead to us.
    """
    (alarm, trap), (outcome, report) = socket.socketpair(), socket.socketpair()
    with alarm, trap, outcome, report, warnings.catch_warnings():
        warnings.simplefilter("ignore", DeprecationWarning)  # Python warns of a fork while threads run
        if (child := os.fork()) == 0:
            try:
                _replace_sockets(trap.fileno(), but=report.fileno())
                call()
                report.sendall(_DONE)
            except BaseException:
                report.sendall(traceback.format_exc().encode())
            finally:
                os._exit(0)
        try:
            report.close()
            if not wait([alarm, outcome], within):
                pytest.fail(f"a forked child hangs for {within:g} s: does it wait for a thread of its parent?")
            if wait([alarm], 0):
                pytest.fail("a forked child has used a connection of its parent: see rdzv_core.kit.forks.PerProcess")
            if (said := outcome.recv(65536)) != _DONE:
                pytest.fail(f"a forked child has failed:\n{said.decode(errors='replace') or 'it crashed'}")
        finally:
            os.kill(child, signal.SIGKILL)
            os.waitpid(child, 0)


def _replace_sockets(trap: int, *, but: int) -> None:
    for descriptor in set(map(int, os.listdir("/dev/fd"))) - {0, 1, 2, trap, but}:
        with suppress(OSError):
            if stat.S_ISSOCK(os.fstat(descriptor).st_mode):
                os.dup2(trap, descriptor)
