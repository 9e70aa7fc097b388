"""The event loop on which the connections of ``redis.asyncio`` run: one thread in each process.

redis-py opens its sockets through this loop. So the loop can hand it a socket that is connected already, choose the
name for the certificate, and put a *tap* in between, which sees all bytes that arrive.
"""

from __future__ import annotations

import asyncio
import logging
import socket
import sys
import threading
from collections.abc import Callable
from contextvars import ContextVar
from time import monotonic
from typing import Any

from rdzv_core.kit.dialling import LARGEST_ANSWER
from rdzv_core.kit.forks import PerProcess

from .refusals import NotRedis, TooLarge

__all__ = ["LOOP", "TAP", "Tap"]

_THREAD = "redis.asyncio"
_BUFFER = memoryview(bytearray(65536))  # otherwise asyncio allocates 256 kB for each read
_LONGEST_CATCH_UP = 10.0  # seconds
_LONGEST_QUOTE = 40  # bytes of a strange answer that an error shows
_FIRST_BYTES_OF_RESP = b"+-:$*_,#!=(%~>|"


class Tap(asyncio.BufferedProtocol):
    """Stands between a socket and redis-py, which has no limit for an answer and may hide why a connection ended."""

    def __init__(self, tls_name: str | None) -> None:
        self.tls_name = tls_name
        self.partial_size = 0  # bytes since the last whole answer; the reader of the answers resets it
        self.has_received = False
        self.received_at = 0.0  # of the last bytes; while an answer is incomplete, they show that the server is alive
        self.socket: socket.socket | None = None  # connected, for redis-py to take
        self.failure: Exception | None = None  # why the connection has ended; reported instead of redis-py's error
        self.transport: asyncio.Transport | None = None

    def before(self, protocol: asyncio.Protocol) -> Any:
        """Pass the events of the socket on to ``protocol``."""
        self._protocol = protocol
        return self

    def connection_made(self, transport: Any) -> None:
        """Note the transport."""
        self.transport = transport
        self._protocol.connection_made(transport)

    def get_buffer(self, _: int) -> memoryview:
        """One buffer serves all connections."""
        return _BUFFER

    def buffer_updated(self, size: int) -> None:
        """End the connection if an answer is too large, or if the first one does not begin as RESP does."""
        data = bytes(_BUFFER[:size])
        is_first = not self.has_received
        self.has_received = True
        self.partial_size += size
        self.received_at = monotonic()

        if self.partial_size > LARGEST_ANSWER:
            self.failure = TooLarge(f"more than {LARGEST_ANSWER} bytes")
        elif is_first and data[:1] not in _FIRST_BYTES_OF_RESP:
            self.failure = NotRedis(repr(data[:_LONGEST_QUOTE]))

        if self.failure and self.transport:  # the transport is None only before `connection_made`
            self.transport.abort()
        else:
            self._protocol.data_received(data)

    def eof_received(self) -> bool | None:
        """Note the end."""
        if self.failure is None:
            self.failure = ConnectionResetError("the server closed the connection")
        return self._protocol.eof_received()

    def connection_lost(self, error: Exception | None) -> None:
        """Note the cause."""
        if self.failure is None:
            self.failure = error
        self._protocol.connection_lost(error)


TAP: ContextVar[Tap] = ContextVar("tap")
"""The tap for the connection that the current task opens."""


class _Loop(asyncio.SelectorEventLoop):
    def __init__(self) -> None:
        super().__init__()
        # This set keeps a forked child from freeing the connections that it has inherited. Their destructors would
        # unregister the sockets from the selector, which the child shares with its parent. Each connection adds its own
        # task, and removes it at its end.
        self.tasks: set[asyncio.Task[None]] = set()

        logger = logging.getLogger("rdzv_core.redis")
        self.set_exception_handler(lambda _, context: logger.debug(context["message"]))
        if _has_gevent_patched_threading():
            logger.warning(
                "gevent has patched threading, so the event loop of rdzv-redis shares this program's thread. "
                "asyncio.run() will fail here. If the program needs it, use another backend."
            )

        # redis-py logs each pub/sub message, in older versions as INFO. Hide those that our own thread receives.
        logging.getLogger("push_response").addFilter(lambda record: record.threadName != _THREAD)
        threading.Thread(target=self.run_forever, name=_THREAD, daemon=True).start()

    async def create_connection(self, make: Callable[[], Any], *_: Any, **how: Any) -> Any:  # type: ignore[override]
        """Use the tap's socket instead of the host and port that redis-py gives."""
        tap = TAP.get()
        how["sock"] = tap.socket
        how["server_hostname"] = tap.tls_name
        tap.socket = None  # from now on asyncio closes it
        return await super().create_connection(lambda: tap.before(make()), **how)

    async def create_unix_connection(self, make: Callable[[], Any], *where: Any, **how: Any) -> Any:  # type: ignore[override]
        return await super().create_unix_connection(lambda: TAP.get().before(make()), *where, **how)

    def catch_up(self) -> None:
        """Wait until what has arrived is read. In a busy process this thread may be late, and not the server."""
        done = threading.Event()
        # The loop receives in one turn, and parses in the next. So the event is set two turns later.
        in_next_turn: Any = self.call_soon
        self.call_soon_threadsafe(in_next_turn, in_next_turn, done.set)
        done.wait(_LONGEST_CATCH_UP)


def _has_gevent_patched_threading() -> bool:
    monkey = sys.modules.get("gevent.monkey")
    return monkey is not None and monkey.is_module_patched("threading")


LOOP = PerProcess(_Loop)
