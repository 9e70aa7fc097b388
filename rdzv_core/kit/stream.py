"""A TCP connection, with or without TLS, on which each step has a deadline.

A socket's timeout restarts with each chunk, so a server that answers byte by byte could hold a call forever.
Deadlines are times of ``time.monotonic()``. Each failure is an ``OSError``.
"""

from __future__ import annotations

import math
import select
import socket
import ssl
from contextlib import suppress
from time import monotonic

from rdzv_core.endpoint import Address
from rdzv_core.kit.dialling import dial, time_left

__all__ = ["Stream"]

# Bytes for one read. It is more than a TLS record: poll() would not see the rest of a record that is half read.
_PIECE = 65536
_LONGEST_POLL = 3600.0  # seconds; a deadline may be further away than poll() can wait
_NOT_READY = (BlockingIOError, ssl.SSLWantReadError, ssl.SSLWantWriteError)


class Stream:
    """Connects when it is made. For one thread at a time, except ``interrupt()``.

    Args:
        address: The server.
        tls: From ``rdzv_core.kit.tls.client_context``; None for no TLS.
        deadline: For DNS, connecting and the handshake together.
        server_name: The name that the certificate must have, if that is not the host.
        connect_timeout: Seconds for connecting alone.
    """

    def __init__(
        self,
        address: Address,
        tls: ssl.SSLContext | None,
        deadline: float,
        *,
        server_name: str | None = None,
        connect_timeout: float = math.inf,
    ) -> None:
        self._socket = dial(address.host, address.port, time_left(deadline), connect_timeout=connect_timeout)
        if tls is not None:
            # wrap_socket() takes the descriptor away from the plain socket. If it fails before that, `with` closes it.
            with self._socket as plain:
                plain.settimeout(time_left(deadline))
                self._socket = tls.wrap_socket(plain, server_hostname=server_name or address.host)

        # Wait with poll(), not with the socket's timeout: each new timeout would be a system call.
        self._socket.setblocking(False)
        self._readable = select.poll()
        self._writable = select.poll()
        self._readable.register(self._socket, select.POLLIN)
        self._writable.register(self._socket, select.POLLOUT)
        self._expired_deadline = -math.inf  # the latest deadline after which read() has made its one extra read

    def write(self, data: bytes, deadline: float) -> None:
        """Send all data, or raise ``TimeoutError``."""
        unsent = memoryview(data)
        while unsent:
            try:
                sent = self._socket.send(unsent)
                unsent = unsent[sent:]
            except _NOT_READY:
                self._writable.poll(_milliseconds_until(deadline))
            if unsent and monotonic() >= deadline:
                raise TimeoutError("timed out")

    def read(self, deadline: float) -> bytes:
        """Return the next piece; an empty one when the server has closed the connection.

        Once the deadline has passed, the socket is read one last time, for data that has arrived already. Further calls
        with that deadline raise. So a caller that reads in a loop stops even if the server never stops sending.

        Raises:
            TimeoutError: Nothing came in time. Nothing is lost: a call with a later deadline continues.
        """
        # Each deadline gets one last read. The clock cannot tell whether an earlier call has made that read, so the
        # stream remembers it.
        while deadline > self._expired_deadline:
            if monotonic() >= deadline:
                self._expired_deadline = deadline  # so this pass is the last one

            # Do not poll a closed socket, whose descriptor may be in use again. Its recv() raises the error.
            is_open = self._socket.fileno() >= 0
            if is_open:
                has_arrived = self._readable.poll(_milliseconds_until(deadline))
                if not has_arrived:
                    continue
            with suppress(*_NOT_READY):  # TLS may have received bytes, but no data yet
                return self._socket.recv(_PIECE)
        raise TimeoutError("timed out")

    def is_quiet(self) -> bool:
        """Return whether it is open, and the server has neither closed it nor sent anything that is still unread.

        After False, the caller must close the stream, because this check may have consumed a byte of data.
        """
        is_closed = self._socket.fileno() < 0
        if is_closed:
            return False
        if not self._readable.poll(0):
            return True

        # Something has arrived, and only a read shows what it is.
        try:
            self._socket.recv(1)
        except _NOT_READY:
            return True  # it was only a message of TLS itself, such as a session ticket
        except OSError:
            return False  # the connection is broken
        return False  # the server has sent data, or has closed the connection

    def interrupt(self) -> None:
        """End the connection, from any thread. The thread that reads wakes up, and must still close it."""
        with suppress(OSError):
            socket.socket.shutdown(self._socket, socket.SHUT_RDWR)  # SSLSocket's own is not safe beside a reader

    def close(self) -> None:
        """Close the connection."""
        self._socket.close()


def _milliseconds_until(deadline: float) -> float:
    seconds = max(deadline - monotonic(), 0.0)
    return 1000 * min(seconds, _LONGEST_POLL)
