"""Lets a program for one machine reach its store at a second address, such as ``localhost:MASTER_PORT``.

A TCPStore listens on one socket. torch's is open on all interfaces; ours only at the node's own address, and on a new
port in each round.
"""

from __future__ import annotations

import socket
import threading
from contextlib import suppress

from rdzv_core.endpoint import is_loopback


class Relay:
    """Takes over ``listener``, and passes connections from this machine on to ``target``. It closes all others."""

    def __init__(self, listener: socket.socket, target: tuple[str, int] | None = None) -> None:
        self.target = target
        """A change applies to new connections."""
        self._listener = listener
        threading.Thread(target=self._accept, name="rdzv-relay", daemon=True).start()

    def close(self) -> None:
        """Accept no more connections. Those that are open end with the store."""
        with suppress(OSError):
            self._listener.shutdown(socket.SHUT_RDWR)

    def _accept(self) -> None:
        with self._listener, suppress(OSError):  # close() ends accept() with an error
            while True:
                client, (peer, *_) = self._listener.accept()
                is_local = peer == client.getsockname()[0] or is_loopback(peer)
                target = self.target  # read once: another thread may change it
                if not is_local or not target:
                    client.close()
                    continue

                try:
                    threading.Thread(target=self._serve, args=(client, target), name="rdzv-relay", daemon=True).start()
                except RuntimeError:  # no thread can be started now, but this one must stay for later clients
                    client.close()

    def _serve(self, client: socket.socket, target: tuple[str, int]) -> None:
        with client, suppress(OSError, RuntimeError), socket.create_connection(target) as store:
            answers = threading.Thread(target=_copy, args=(store, client), name="rdzv-relay", daemon=True)
            answers.start()
            _copy(client, store)
            answers.join()


def _copy(source: socket.socket, sink: socket.socket) -> None:
    """Pass on all that ``source`` sends, and then the end of its data."""
    with suppress(OSError):
        sink.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        while data := source.recv(65536):
            sink.sendall(data)
    with suppress(OSError):
        sink.shutdown(socket.SHUT_WR)
