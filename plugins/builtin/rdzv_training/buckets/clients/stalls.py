"""Turns a stalled request into an error, which the client retries. A slow request has no limit while it moves.

All three clients use aiohttp. Its timeout for the answer begins only when the kernel has taken the whole body. So the
kernel must watch the request until then.
"""

from __future__ import annotations

import socket
import sys
from contextlib import suppress

from aiohttp import ClientRequest, ClientResponse
from aiohttp.connector import Connection

STALL_SECONDS = 60.0

_UNSENT_BYTES = 2**17
"""The kernel would take megabytes in advance. A slow link would then use up the timeout for the answer to send them."""

_TCP_NOTSENT_LOWAT = 25
"""Some builds of Python lack this constant of Linux."""


def watch(connection: socket.socket) -> None:
    """Let a socket fail if its peer accepts no byte for ``STALL_SECONDS``. Only Linux can do that."""
    if sys.platform == "linux":
        with suppress(OSError):  # a sandbox may lack these options
            connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT, round(STALL_SECONDS * 1000))
            connection.setsockopt(socket.IPPROTO_TCP, _TCP_NOTSENT_LOWAT, _UNSENT_BYTES)


class WatchedRequest(ClientRequest):
    """The ``request_class`` for a session of aiohttp."""

    async def send(self, conn: Connection) -> ClientResponse:
        """Watch the connection, and send the request."""
        if conn.transport:
            watch(conn.transport.get_extra_info("socket"))
        return await super().send(conn)
