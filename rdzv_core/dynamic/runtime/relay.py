"""Lets a program for one machine reach its store at ``localhost:MASTER_PORT``.

A TCPStore listens on one socket. torch's is open on all interfaces; ours only at the node's own address.
"""

from __future__ import annotations

import socket
import threading
from contextlib import suppress

from rdzv_core.dynamic.runtime.localhost import LOOPBACK
from rdzv_core.kit.tcp_store import listen


class LoopbackRelay:
    """Passes the connections to a port of loopback on to the same port of ``host``.

    Raises:
        OSError: The port is in use on loopback, for example by the store itself.
    """

    def __init__(self, host: str, port: int) -> None:
        self._target = host, port
        self._listener = listen(LOOPBACK, port)
        threading.Thread(target=self._accept, name="rdzv-relay", daemon=True).start()

    def close(self) -> None:
        """Accept no more connections. Those that are open end with the store."""
        with suppress(OSError):
            self._listener.shutdown(socket.SHUT_RDWR)

    def _accept(self) -> None:
        with self._listener, suppress(OSError):
            while True:
                client, _ = self._listener.accept()
                threading.Thread(target=self._serve, args=(client,), name="rdzv-relay", daemon=True).start()

    def _serve(self, client: socket.socket) -> None:
        with client, suppress(OSError), socket.create_connection(self._target) as store:
            answers = threading.Thread(target=_copy, args=(store, client), name="rdzv-relay", daemon=True)
            answers.start()
            _copy(client, store)
            answers.join()


def _copy(source: socket.socket, sink: socket.socket) -> None:
    with suppress(OSError):
        sink.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        while data := source.recv(65536):
            sink.sendall(data)
    with suppress(OSError):
        sink.shutdown(socket.SHUT_WR)
