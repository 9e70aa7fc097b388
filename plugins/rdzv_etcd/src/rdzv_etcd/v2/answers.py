"""Gives each answer to python-etcd one deadline and a largest size.

urllib3 waits anew for each piece of an answer, keeps all that comes, and unpacks it. It has no setting against that,
so this module replaces the class of its answers. Import it inside functions only, since it imports urllib3.
"""

from __future__ import annotations

import http.client
import io
import socket
from time import monotonic
from typing import Any

from urllib3 import HTTPConnectionPool, HTTPSConnectionPool
from urllib3.exceptions import NewConnectionError

from rdzv_core.kit.dialling import LARGEST_ANSWER, time_left

from ..gateway.errors import TEMPORARY_STATUSES, reject_grpc


class _LimitedReader(io.RawIOBase):
    """What arrives on a connection within the connection's timeout."""

    def __init__(self, connection: socket.socket) -> None:
        self._connection = connection
        self._file = connection.makefile("rb")  # while it is open, so is the connection
        timeout = connection.gettimeout()
        self._deadline = None if timeout is None else monotonic() + timeout
        self._bytes_left = LARGEST_ANSWER

    def readable(self) -> bool:
        return True

    def readinto(self, buffer: Any) -> int:
        """Read the next piece of the answer. Raise ``OSError`` if the whole answer is too large or too slow."""
        if self._deadline is not None:
            self._connection.settimeout(time_left(self._deadline))
        count = self._connection.recv_into(buffer)
        is_first_piece = self._bytes_left == LARGEST_ANSWER
        if is_first_piece:
            reject_grpc(bytes(buffer[:count]))

        self._bytes_left -= count
        if self._bytes_left < 0:
            raise OSError(f"its answer is too large (more than {LARGEST_ANSWER} bytes)")
        # The socket's timeout never ends an answer whose pieces keep arriving.
        if self._deadline is not None and monotonic() > self._deadline:
            raise TimeoutError
        return count

    def close(self) -> None:
        self._file.close()
        super().close()


class _LimitedBuffer(io.BufferedReader):
    def read(self, size: int | None = -1, /) -> bytes:
        """Do not reserve more memory than an answer may have."""
        return super().read(size if size is None else min(size, LARGEST_ANSWER + 1))


class _Answer(http.client.HTTPResponse):
    def __init__(self, sock: socket.socket, *args: Any, **kwargs: Any) -> None:
        super().__init__(sock, *args, **kwargs)
        self.fp.close()
        self.fp = _LimitedBuffer(_LimitedReader(sock))

    def begin(self) -> None:
        """Read the head. The body is not unpacked: a few bytes could become gigabytes."""
        super().begin()
        if self.status in TEMPORARY_STATUSES:  # python-etcd would drop the status
            raise ConnectionError(f"it answers with HTTP status {self.status} ({self.reason})")
        del self.headers["Content-Encoding"]


def _with_limits(pool: Any) -> Any:
    """Return a subclass of urllib3's pool whose connections read an ``_Answer``."""

    def connect(connection: Any) -> None:
        try:
            pool.ConnectionCls.connect(connection)
        except ConnectionError as error:
            # The server has reset the TLS handshake, as an etcd without TLS may. urllib3 would report that with the
            # same error as a reset after the request, which may have been applied.
            raise NewConnectionError(connection, str(error)) from error

    connection = type("Connection", (pool.ConnectionCls,), {"response_class": _Answer, "connect": connect})
    return type("Pool", (pool,), {"ConnectionCls": connection})


POOLS = {"http": _with_limits(HTTPConnectionPool), "https": _with_limits(HTTPSConnectionPool)}
"""Pools of connections for urllib3, by scheme."""
