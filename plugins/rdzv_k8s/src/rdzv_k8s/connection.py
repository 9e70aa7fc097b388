"""One HTTP connection to the API server. Deadlines are times of ``time.monotonic``; each failure is an ``OSError``."""

from __future__ import annotations

import re
import select
import socket
import ssl
from collections.abc import Mapping
from contextlib import suppress
from time import monotonic

from rdzv_core.endpoint import Address
from rdzv_core.kit.dialling import dial

from .response import Response

_PIECE = 65536  # more than a record of TLS, so none stays half read
_LONGEST_POLL = 3600.0
_NOT_READY = (BlockingIOError, ssl.SSLWantReadError, ssl.SSLWantWriteError)
_PATH = re.compile(r"[!-~]+")


class Connection:
    """Connects when it is made. For one thread at a time, except :meth:`interrupt`."""

    def __init__(self, address: Address, tls: ssl.SSLContext | None, deadline: float) -> None:
        self._host = str(address)
        self._response = Response()
        self._socket = dial(address.host, address.port, _left(deadline))
        if tls is not None:
            with self._socket as plain:
                plain.settimeout(_left(deadline))
                self._socket = tls.wrap_socket(plain, server_hostname=address.host)
        self._socket.setblocking(False)  # each new timeout would be a system call
        self._readable, self._writable = select.poll(), select.poll()
        self._readable.register(self._socket, select.POLLIN)
        self._writable.register(self._socket, select.POLLOUT)

    def request(self, method: str, path: str, headers: Mapping[str, str], body: bytes, deadline: float) -> Response:
        """Send a request, and return when the head of its answer has arrived."""
        if not _PATH.fullmatch(path):
            raise ConnectionError("it has named an object that cannot exist")
        fields = "".join([f"{name}: {value}\r\n" for name, value in headers.items()])
        head = f"{method} {path} HTTP/1.1\r\nHost: {self._host}\r\nContent-Length: {len(body)}\r\n{fields}\r\n"
        self._response.expect()
        self._send(memoryview(head.encode() + body), deadline)
        while not self._response.status:
            self._receive(_in_time(deadline))
        return self._response

    def read_body(self, deadline: float) -> bytes:
        """Return the whole body of the answer."""
        while not self._response.is_complete:
            self._receive(_in_time(deadline))
        return self._response.take_body()

    def read_lines(self, seconds: float) -> list[bytearray]:
        """Return the complete lines of the body that have arrived. If there are none, wait so long for more data."""
        response = self._response
        if b"\n" not in response.body:
            if response.is_complete or self._socket.fileno() < 0:
                raise ConnectionResetError("the answer has ended")
            while not response.is_complete and self._receive(seconds):
                seconds = 0
        return response.take_lines()

    def is_reusable(self) -> bool:
        """Return whether the last answer is complete, and the server has neither closed nor sent anything since."""
        return self._response.keeps_connection and not self._readable.poll(0)

    def interrupt(self) -> None:
        """Wake the thread that reads."""
        with suppress(OSError):
            socket.socket.shutdown(self._socket, socket.SHUT_RDWR)  # SSLSocket's own is not safe beside a reader

    def close(self) -> None:
        """Close the connection."""
        self._socket.close()

    def _send(self, rest: memoryview, deadline: float) -> None:
        while rest:
            try:
                rest = rest[self._socket.send(rest) :]
            except _NOT_READY:
                self._writable.poll(1000 * _in_time(deadline))

    def _receive(self, seconds: float) -> bool:
        """Wait up to so long for a piece of the answer. Return whether one has come."""
        if not self._readable.poll(1000 * seconds):
            return False
        try:
            self._response.feed(self._socket.recv(_PIECE))
        except _NOT_READY:
            return False
        return True


def _in_time(deadline: float) -> float:
    if monotonic() > deadline:
        raise TimeoutError("timed out")
    return min(_left(deadline), _LONGEST_POLL)


def _left(deadline: float) -> float:
    return max(deadline - monotonic(), 0.001)
