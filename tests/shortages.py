"""Makes the system refuse threads, files of ``/proc`` or ephemeral ports, as it does at one of its limits."""

from __future__ import annotations

import errno
import socket
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any
from unittest.mock import patch


@contextmanager
def no_threads(*names: str) -> Iterator[None]:
    """Refuse each new thread that has one of these names; without names, all that the calling thread starts."""
    start, caller = threading.Thread.start, threading.current_thread()

    def refuse(thread: threading.Thread) -> None:
        is_refused = thread.name in names if names else threading.current_thread() is caller
        if is_refused:
            raise RuntimeError("can't start new thread")
        start(thread)

    with patch.object(threading.Thread, "start", refuse):
        yield


@contextmanager
def unreadable_proc() -> Iterator[None]:
    """Let the launcher open no file of ``/proc``, as if it had no free file descriptor."""
    error = OSError(errno.EMFILE, "Too many open files")
    with patch("rdzv_launcher.proc.processes.open", side_effect=error, create=True):
        yield


@contextmanager
def no_ephemeral_ports() -> Iterator[None]:
    """Refuse to bind a Python socket to port 0. As in Linux, the error for a wrong address comes first."""
    bind = socket.socket.bind

    def refuse(self: socket.socket, address: Any) -> None:
        bind(self, address)
        if self.type == socket.SOCK_STREAM and address[1] == 0:
            raise OSError(errno.EADDRINUSE, "Address already in use")

    with patch.object(socket.socket, "bind", refuse):
        yield
