"""The socket of a TCPStore client. Shutting it down is the only way to end a blocked torch call.

A thread in a torch call cannot be interrupted, and if the interpreter exits meanwhile, the process aborts. But the call
fails as soon as its connection is shut down. torch does not tell which socket a client has. So we look for a socket
that appeared while the client was created, and that is connected to the store's port. If several sockets fit, the
client's socket stays unknown.
"""

from __future__ import annotations

import os
import socket
import stat
import threading
from collections.abc import Callable
from contextlib import AbstractContextManager, suppress
from typing import Any

from rdzv_core.kit.dialling import keep_alive
from rdzv_core.kit.tcp_store import borrow_socket

LOCK_TIMEOUT = 3.0
"""Seconds to wait while another thread creates a client; slow DNS may hold it up."""

_creating = threading.Lock()


class ClientSocket:
    """A socket that torch owns: its descriptor, and its inode to tell whether the descriptor was reused."""

    def __init__(self, descriptor: int, inode: int) -> None:
        self._descriptor = descriptor
        self._inode = inode

    def keep_alive(self) -> None:
        """Turn on TCP keep-alive."""
        with suppress(OSError), self._duplicate() as connection:
            keep_alive(connection)

    def shut_down(self) -> None:
        """End the connection, unless torch has closed it."""
        with suppress(OSError), self._duplicate() as connection:
            connection.shutdown(socket.SHUT_RDWR)

    def _duplicate(self) -> AbstractContextManager[Any]:
        if os.fstat(self._descriptor).st_ino != self._inode:
            raise OSError("torch has closed the socket, and its descriptor was reused")
        return borrow_socket(self._descriptor)


def create_with_socket(create: Callable[[], Any]) -> tuple[Any, ClientSocket | None]:
    """Create a client and find its socket; None if it cannot be identified."""
    # Sockets that two threads create at once cannot be told apart. So if the lock stays busy, the client is still
    # created, but its socket stays unknown.
    has_lock = _creating.acquire(timeout=LOCK_TIMEOUT)
    try:
        before = _open_sockets() if has_lock else {}
        client = create()
        after = _open_sockets() if has_lock else {}
    finally:
        if has_lock:
            _creating.release()

    port = innermost_store(client).port
    # Compare the inodes: a new socket may have got the descriptor of one that was closed meanwhile.
    new_descriptors = [descriptor for descriptor, inode in after.items() if before.get(descriptor) != inode]
    candidates = [descriptor for descriptor in new_descriptors if _peer_port(descriptor) == port]
    if len(candidates) != 1:  # do not guess: we might later shut down the connection of another client
        return client, None

    (descriptor,) = candidates
    client_socket = ClientSocket(descriptor, inode=after[descriptor])
    client_socket.keep_alive()  # a gateway may drop an idle connection
    return client, client_socket


def innermost_store(store: Any) -> Any:
    """The store below all prefixes."""
    while (below := getattr(store, "underlying_store", None)) is not None:
        store = below
    return store


def _open_sockets() -> dict[int, int]:
    """The sockets of this process: inodes by descriptor."""
    found = {}
    with suppress(OSError):
        for name in os.listdir("/dev/fd"):
            with suppress(OSError, ValueError):  # it may have been closed since the listing
                status = os.fstat(int(name))
                if stat.S_ISSOCK(status.st_mode):
                    found[int(name)] = status.st_ino
    return found


def _peer_port(descriptor: int) -> int | None:
    try:
        with borrow_socket(descriptor) as connection:
            return int(connection.getpeername()[1])
    except OSError, IndexError, TypeError, ValueError:
        return None
