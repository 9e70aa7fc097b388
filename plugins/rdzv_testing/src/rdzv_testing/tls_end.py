"""One end of a TLS connection that never waits for the other end, so that one thread can serve many."""

from __future__ import annotations

import socket
import ssl
from contextlib import suppress


class TlsEnd:
    """Encrypts what is sent on ``wire``, and decrypts what its owner has received.

    Args:
        wire: The connection.
        context: Certificates and authorities.
        server: The name of the server at the other end; None if this end is the server.
    """

    def __init__(self, wire: socket.socket, context: ssl.SSLContext, server: str | None = None) -> None:
        self._wire = wire
        self._received = ssl.MemoryBIO()
        self._to_send = ssl.MemoryBIO()
        self._tls = context.wrap_bio(self._received, self._to_send, server_side=server is None, server_hostname=server)
        self._waiting = b""
        """Plain data that waits for the end of the handshake."""

        with suppress(OSError):  # the owner sees a broken connection when it reads
            self.sendall(b"")  # begins the handshake

    def decrypt(self, data: bytes) -> bytes:
        """Return the plain data, which is empty during the handshake and before a TLS record is complete."""
        self._received.write(data)
        plain = b""
        with suppress(ssl.SSLWantReadError):
            while piece := self._tls.read(65536):
                plain += piece

        self.sendall(b"")  # the handshake may need an answer, or be complete now
        return plain

    def sendall(self, data: bytes) -> None:
        """Continue the handshake, and send plain data when it is complete."""
        self._waiting += data
        with suppress(ssl.SSLWantReadError):  # the handshake needs more from the other end
            self._tls.do_handshake()
            while self._waiting:
                written = self._tls.write(self._waiting)
                self._waiting = self._waiting[written:]

        if self._to_send.pending:
            self._wire.sendall(self._to_send.read())
