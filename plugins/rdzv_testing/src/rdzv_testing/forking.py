"""Runs a part of a test in a forked child, and notices if that touches a connection of its parent."""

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
from typing import NoReturn

import pytest

from rdzv_testing._remedies import FORK

_DONE = b"done"


def in_a_child(call: Callable[[], None], *, within: float) -> None:
    """Make a call in a forked child. Fail if it raises, hangs, or writes to or shuts down a parent's socket.

    Two processes that share a connection get wrong answers only now and then, so a test could miss that. Therefore the
    child replaces each socket that it inherits by one end of a *trap*: a socket pair that the parent watches.
    """
    trap_reader, trap_writer = socket.socketpair()
    result_reader, result_writer = socket.socketpair()
    with trap_reader, trap_writer, result_reader, result_writer, warnings.catch_warnings():
        warnings.simplefilter("ignore", DeprecationWarning)  # Python warns of a fork while threads run
        child_pid = os.fork()
        if child_pid == 0:
            _run_as_child(call, trap_writer, result_writer)

        try:
            result_writer.close()  # now only the child has this end, so its crash shows as the end of the stream
            _check_child(trap_reader, result_reader, within)
        finally:  # the child may hang
            os.kill(child_pid, signal.SIGKILL)
            os.waitpid(child_pid, 0)


def _run_as_child(call: Callable[[], None], trap: socket.socket, result: socket.socket) -> NoReturn:
    """Make the call, send ``_DONE`` or the traceback to the parent, and end the process."""
    try:
        _replace_sockets(trap.fileno(), but=result.fileno())
        call()
        result.sendall(_DONE)
    except BaseException:
        result.sendall(traceback.format_exc().encode())
    finally:
        os._exit(0)  # the child must not return into pytest


def _check_child(trap: socket.socket, result: socket.socket, within: float) -> None:
    if not wait([trap, result], within):
        pytest.fail(f"a forked child hangs for {within:g} s: does it wait for a thread of its parent? {FORK}")
    if wait([trap], 0):
        pytest.fail(f"a forked child has used a connection of its parent. {FORK}")

    message = result.recv(65536)
    if message != _DONE:
        reason = message.decode(errors="replace") if message else "it crashed"
        pytest.fail(f"a forked child has failed:\n{reason}\n{FORK}")


def _replace_sockets(trap: int, *, but: int) -> None:
    """Make each inherited socket a copy of ``trap``, except for the standard streams and ``but``."""
    descriptors = {int(name) for name in os.listdir("/dev/fd")}
    for descriptor in descriptors - {0, 1, 2, trap, but}:
        with suppress(OSError):  # the descriptor of the listing itself is closed by now
            if stat.S_ISSOCK(os.fstat(descriptor).st_mode):
                os.dup2(trap, descriptor)
