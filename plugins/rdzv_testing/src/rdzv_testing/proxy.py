"""A TCP proxy that simulates network failures between a client and a server."""

from __future__ import annotations

import contextlib
import errno
import select
import selectors
import socket
import ssl
import struct
import threading
import time
from collections import deque
from dataclasses import dataclass, field
from types import TracebackType
from typing import ClassVar

from rdzv_core.kit.servers import free_port
from rdzv_testing.tls_end import TlsEnd

__all__ = ["FaultProxy", "ProxyBackDoor"]

_CHUNK = 65536
_BACKLOG = 1024
_RESET_ON_CLOSE = struct.pack("ii", 1, 0)  # SO_LINGER: on, zero seconds


def _listen() -> socket.socket:
    while True:
        try:  # not a port from the system, which it could give away while this proxy is dead
            return socket.create_server(("127.0.0.1", free_port()), backlog=_BACKLOG)
        except OSError as error:
            if error.errno != errno.EADDRINUSE:
                raise


@dataclass(slots=True, eq=False)
class _Pipe:
    """A client's connection, and the one to the server."""

    client: socket.socket
    server: socket.socket
    # Delayed data: when to send it, the receiver, the bytes.
    waiting: deque[tuple[float, socket.socket, bytes]] = field(default_factory=deque)
    tls: dict[socket.socket, TlsEnd] = field(default_factory=dict)
    open: bool = True
    forgotten: bool = False
    loses_reply: bool = False


class FaultProxy:
    """Forwards connections to ``host:port``, and disturbs them on demand.

    A context manager. All attributes may be set from any thread, and apply to open and new connections.

    Args:
        host: The server.
        port: The server's port.
        tls: For a server that speaks TLS: the context that the proxy serves clients with, and the one that it connects
            to the server with. It can then read the requests, which :meth:`lose_replies` needs, and counts plain bytes.

    Attributes:
        delay: Seconds that data is delayed, in both directions.
        drip: Seconds between any two bytes from the server; 0 to forward data as it comes.
        drop_replies: Whether to drop data from the server. Connections stay open.
        drop_requests: Whether to drop data from clients. Connections stay open.
        refuse: Whether to reset new connections.
        connections: The number of accepted connections.
        to_server: Bytes sent to the server.
        to_client: Bytes sent to clients.
        unanswered: The requests whose replies :meth:`lose_replies` has chosen.
    """

    def __init__(self, host: str, port: int, *, tls: tuple[ssl.SSLContext, ssl.SSLContext] | None = None) -> None:
        self._target = (host, port)
        self._tls = tls
        self._listener = _listen()
        self._listener.setblocking(False)
        self._wake_reader, self._wake_writer = socket.socketpair()
        self._wake_reader.setblocking(False)
        self._selector = selectors.DefaultSelector()
        self._pipes: set[_Pipe] = set()
        self._lock = threading.Lock()
        self._running = True
        self._replies_to_lose = 0
        self._lost_request = b""
        self._most_connections = 0
        self.delay = self.drip = 0.0
        self.drop_replies = False
        self.drop_requests = False
        self.refuse = False
        self.connections = 0
        self.to_server = 0
        self.to_client = 0
        self.unanswered: list[bytes] = []
        self._thread = threading.Thread(target=self._run, name="fault-proxy", daemon=True)

    @property
    def host(self) -> str:
        """The address for clients."""
        return "127.0.0.1"

    @property
    def port(self) -> int:
        """The port for clients."""
        port: int = self._listener.getsockname()[1]
        return port

    @property
    def endpoint(self) -> str:
        """``host:port``."""
        return f"{self.host}:{self.port}"

    @property
    def open_connections(self) -> int:
        """The number of open connections."""
        with self._lock:
            return len(self._pipes)

    def most_connections(self) -> int:
        """Return how many connections clients had open at once since the last call."""
        with self._lock:
            most, self._most_connections = self._most_connections, self._count_open()
            return most

    def traffic(self) -> int:
        """Return the bytes that were sent in both directions."""
        return self.to_server + self.to_client

    def __enter__(self) -> FaultProxy:
        self._selector.register(self._listener, selectors.EVENT_READ, None)
        self._selector.register(self._wake_reader, selectors.EVENT_READ, None)
        self._thread.start()
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self._running = False
        self._wake()
        self._thread.join()
        self.cut()
        self._selector.close()
        for each in (self._listener, self._wake_reader, self._wake_writer):
            each.close()

    def cut(self, *, reset: bool = True) -> None:
        """Close all connections, with a reset or normally."""
        with self._lock:
            pipes = list(self._pipes)
            for pipe in pipes:
                self._end(pipe, reset=reset)

    def lose_replies(self, count: int = 1, *, to: bytes = b"") -> None:
        """Forward the next ``count`` requests, but close the connection instead of forwarding the reply.

        With ``to``, only requests that contain these bytes count: a write, for example, and not the login before it.
        """
        with self._lock:
            self._replies_to_lose, self._lost_request = count, to

    def half_open(self) -> None:
        """Drop all data in both directions. Connections stay open."""
        self.drop_replies = self.drop_requests = True

    def forget(self) -> None:
        """Drop all data of the open connections from now on, as a firewall does that has forgotten them."""
        with self._lock:
            for pipe in self._pipes:
                pipe.forgotten = True

    def die(self) -> None:
        """Close all connections and stop listening, as if the server had ended."""
        with self._lock:
            self._selector.unregister(self._listener)
            self._listener.shutdown(socket.SHUT_RDWR)
        self.cut()

    def revive(self) -> None:
        """Listen again after :meth:`die`, on the same port."""
        with self._lock:
            self._listener.listen(_BACKLOG)
            self._selector.register(self._listener, selectors.EVENT_READ, None)
        self._wake()

    def lead_to(self, host: str, port: int) -> None:
        """Forward new connections to another server, as after a failover. Open ones stay."""
        self._target = (host, port)

    def mend(self) -> None:
        """Undo all failures."""
        with self._lock:
            self._replies_to_lose = 0
        self.delay = self.drip = 0.0
        self.drop_replies = self.drop_requests = self.refuse = False

    # -- the thread

    def _wake(self) -> None:
        with contextlib.suppress(OSError):
            self._wake_writer.send(b"!")

    def _run(self) -> None:
        while self._running:
            ready = self._selector.select(self._until_next())
            with self._lock:
                for key, _ in ready:
                    if key.fileobj is self._listener:
                        self._accept()
                    elif key.data is None:
                        with contextlib.suppress(OSError):
                            self._wake_reader.recv(_CHUNK)
                    elif key.data.open:
                        self._carry(key.data, key.fileobj)  # type: ignore[arg-type]
                for pipe in list(self._pipes):
                    self._flush(pipe)

    def _until_next(self) -> float | None:
        with self._lock:
            moments = [pipe.waiting[0][0] for pipe in self._pipes if pipe.waiting]
        return max(0.0, min(moments) - time.monotonic()) if moments else None

    def _accept(self) -> None:
        try:
            client, _ = self._listener.accept()
        except OSError:
            return
        self.connections += 1
        try:
            server = None if self.refuse else socket.create_connection(self._target, timeout=5)
        except OSError:
            server = None
        if server is None:
            client.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, _RESET_ON_CLOSE)
            client.close()
            return
        for each in (client, server):
            each.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        pipe = _Pipe(client, server)
        if self._tls:
            pipe.tls = {client: TlsEnd(client, self._tls[0]), server: TlsEnd(server, self._tls[1], self._target[0])}
        self._pipes.add(pipe)
        self._most_connections = max(self._most_connections, self._count_open())
        for each in (client, server):
            self._selector.register(each, selectors.EVENT_READ, pipe)

    def _count_open(self) -> int:
        """Count the connections without those that a client has closed, and whose last data is still to be read."""
        closed = select.poll()
        for pipe in self._pipes:
            closed.register(pipe.client, select.POLLRDHUP)
        return len(self._pipes) - len(closed.poll(0))

    def _carry(self, pipe: _Pipe, source: socket.socket) -> None:
        try:
            data = source.recv(_CHUNK)
            if data and pipe.tls and not (data := pipe.tls[source].decrypt(data)):
                return
        except OSError:
            data = b""
        if not data:
            self._end(pipe, reset=False)
            return
        from_client = source is pipe.client
        if pipe.forgotten or (self.drop_requests if from_client else self.drop_replies):
            return
        if not from_client and pipe.loses_reply:
            self._end(pipe, reset=True)
            return
        if from_client:
            if self._replies_to_lose and self._lost_request in data and not pipe.loses_reply:
                self._replies_to_lose -= 1
                self.unanswered.append(data)
                pipe.loses_reply = True
            self.to_server += len(data)
        else:
            self.to_client += len(data)
        pipe.waiting.append((time.monotonic() + self.delay, pipe.server if from_client else pipe.client, data))

    def _flush(self, pipe: _Pipe) -> None:
        while pipe.open and pipe.waiting and pipe.waiting[0][0] <= time.monotonic():
            _, target, data = pipe.waiting.popleft()
            if self.drip and target is pipe.client and len(data) > 1:
                pipe.waiting.appendleft((time.monotonic() + self.drip, target, data[1:]))
                data = data[:1]
            try:
                pipe.tls.get(target, target).sendall(data)
            except OSError:
                self._end(pipe, reset=True)

    def _end(self, pipe: _Pipe, *, reset: bool) -> None:
        if not pipe.open:
            return
        pipe.open = False
        self._pipes.discard(pipe)
        for each in (pipe.client, pipe.server):
            with contextlib.suppress(KeyError, ValueError, RuntimeError):
                self._selector.unregister(each)
            if reset:
                with contextlib.suppress(OSError):
                    each.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, _RESET_ON_CLOSE)
            with contextlib.suppress(OSError):
                each.close()


class ProxyBackDoor:
    """A base class for back doors of backends that reach their store through ``proxy``: they can cut it off."""

    patient: ClassVar[float] = 20.0
    """Timeout of the backends' calls: long, for busy machines."""
    hasty: ClassVar[float] = 0.1
    """Their timeout while the store is cut off."""
    write: ClassVar[bytes] = b""
    """Bytes that each write contains. Set it if a client logs in on a new connection for each call."""
    proxy: FaultProxy

    def let_calls_take(self, seconds: float) -> None:
        """Override: set the timeout of the backends' calls."""
        raise NotImplementedError(f"{type(self).__name__} must override let_calls_take()")

    def cut(self) -> None:
        """Make the store unreachable."""
        self.let_calls_take(self.hasty)
        self.proxy.refuse = True
        self.proxy.cut()

    def silence(self) -> None:
        """Drop all data. Connections stay open, and can be opened."""
        self.let_calls_take(self.hasty)
        self.proxy.half_open()

    def mend(self) -> None:
        """Make the store reachable again."""
        self.proxy.mend()
        self.proxy.cut(reset=False)  # they have lost data
        self.let_calls_take(self.patient)

    def forget_connections(self) -> None:
        """Drop all data of the open connections. New ones work."""
        self.let_calls_take(10 * self.hasty)
        self.proxy.forget()

    def slow_down(self) -> None:
        """Make each answer take twice the timeout of a call, until ``mend()``."""
        self.let_calls_take(self.hasty)
        self.proxy.delay = self.hasty

    def connections_made(self) -> int:
        """Return how many connections the backends have opened."""
        return self.proxy.connections

    def lose_next_answer(self) -> None:
        """Let the next write succeed, and break the connection before its answer."""
        self.proxy.lose_replies(1, to=self.write)

    def most_connections(self) -> int:
        """Return how many connections the backends had open at once since the last call."""
        return self.proxy.most_connections()

    def traffic(self) -> int:
        """Return the bytes that backends and store have sent each other."""
        return self.proxy.traffic()
