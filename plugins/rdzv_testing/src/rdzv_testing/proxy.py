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
from typing import ClassVar, NamedTuple

from rdzv_core.kit.servers import free_port
from rdzv_testing.tls_end import TlsEnd

__all__ = ["FaultProxy", "ProxyBackDoor"]

_CHUNK = 65536
_BACKLOG = 1024
_RESET_ON_CLOSE = struct.pack("ii", 1, 0)  # SO_LINGER: on, zero seconds


def _listen() -> socket.socket:
    while True:
        try:
            # Not port 0: the system could give such a port away between die() and revive().
            return socket.create_server(("127.0.0.1", free_port()), backlog=_BACKLOG)
        except OSError as error:
            if error.errno != errno.EADDRINUSE:  # another process may have taken the port first
                raise


class _Delivery(NamedTuple):
    """Data that the proxy has yet to send."""

    due: float
    receiver: socket.socket
    data: bytes


@dataclass(slots=True, eq=False)
class _Pipe:
    """A client's connection, and the one to the server."""

    client: socket.socket
    server: socket.socket
    deliveries: deque[_Delivery] = field(default_factory=deque)
    tls: dict[socket.socket, TlsEnd] = field(default_factory=dict)
    """The TLS state of both sockets; empty without TLS."""
    is_open: bool = True
    is_forgotten: bool = False
    """Whether all its data is dropped, after :meth:`FaultProxy.forget`."""
    loses_reply: bool = False
    """Whether the server's next data ends the connection, after :meth:`FaultProxy.lose_replies`."""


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
        self._wake_reader, self._wake_writer = socket.socketpair()  # lets other threads interrupt select()
        self._wake_reader.setblocking(False)
        self._selector = selectors.DefaultSelector()
        self._pipes: set[_Pipe] = set()
        self._lock = threading.Lock()
        self._running = True
        self._replies_to_lose = 0
        self._lose_replies_to = b""
        """Only a request that contains these bytes loses its reply."""
        self._most_connections = 0

        self.delay = 0.0
        self.drip = 0.0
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
            most = self._most_connections
            self._most_connections = self._count_open()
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
            self._replies_to_lose = count
            self._lose_replies_to = to

    def half_open(self) -> None:
        """Drop all data in both directions. Connections stay open."""
        self.drop_replies = self.drop_requests = True

    def forget(self) -> None:
        """Drop all data of the open connections from now on, as a firewall does that has forgotten them."""
        with self._lock:
            for pipe in self._pipes:
                pipe.is_forgotten = True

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
        self.delay = 0.0
        self.drip = 0.0
        self.drop_replies = False
        self.drop_requests = False
        self.refuse = False

    # -- the thread

    def _wake(self) -> None:
        with contextlib.suppress(OSError):
            self._wake_writer.send(b"!")

    def _run(self) -> None:
        while self._running:
            ready = self._selector.select(self._time_to_next_delivery())
            with self._lock:
                for key, _ in ready:
                    self._handle_readable(key)
                for pipe in list(self._pipes):
                    self._send_due(pipe)

    def _time_to_next_delivery(self) -> float | None:
        with self._lock:
            due_times = [pipe.deliveries[0].due for pipe in self._pipes if pipe.deliveries]
        if not due_times:
            return None
        return max(0.0, min(due_times) - time.monotonic())

    def _handle_readable(self, key: selectors.SelectorKey) -> None:
        if key.fileobj is self._listener:
            self._accept()
        elif key.fileobj is self._wake_reader:
            with contextlib.suppress(OSError):
                self._wake_reader.recv(_CHUNK)
        elif key.data.is_open:  # the pipe may have ended since select() returned
            self._receive(key.data, key.fileobj)  # type: ignore[arg-type]

    def _accept(self) -> None:
        try:
            client, _ = self._listener.accept()
        except OSError:  # for example, die() has shut the listener down since select() returned
            return
        self.connections += 1

        server = self._connect_to_server()
        if server is None:  # pass the failure on to the client, as a reset
            client.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, _RESET_ON_CLOSE)
            client.close()
            return
        self._open_pipe(client, server)

    def _connect_to_server(self) -> socket.socket | None:
        """Return a new connection. None if the server is unreachable, or must seem so."""
        if self.refuse:
            return None
        try:
            return socket.create_connection(self._target, timeout=5)
        except OSError:
            return None

    def _open_pipe(self, client: socket.socket, server: socket.socket) -> None:
        """Begin to forward data between two sockets."""
        for each in (client, server):  # the proxy must add no delay of its own
            each.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)

        pipe = _Pipe(client, server)
        if self._tls:
            serving_context, connecting_context = self._tls
            # A TlsEnd decrypts what comes from its socket, and encrypts what goes to it.
            pipe.tls[client] = TlsEnd(client, serving_context)
            server_name, _ = self._target
            pipe.tls[server] = TlsEnd(server, connecting_context, server_name)

        self._pipes.add(pipe)
        self._most_connections = max(self._most_connections, self._count_open())
        for each in (client, server):
            self._selector.register(each, selectors.EVENT_READ, pipe)

    def _count_open(self) -> int:
        """Count the connections that clients have open. A pipe may outlive its client's close() for a moment."""
        # Only Linux has POLLRDHUP. macOS reports the end of a client's data as POLLHUP.
        closed = getattr(select, "POLLRDHUP", select.POLLHUP)
        poller = select.poll()
        for pipe in self._pipes:
            poller.register(pipe.client, closed)
        closed_by_client = poller.poll(0)
        return len(self._pipes) - len(closed_by_client)

    def _receive(self, pipe: _Pipe, source: socket.socket) -> None:
        """Read from one socket of a pipe, and pass the data on."""
        try:
            data = source.recv(_CHUNK)
            if data and pipe.tls:
                data = pipe.tls[source].decrypt(data)
                if not data:  # a part of the handshake, or of a TLS record
                    return
        except OSError:  # the connection is broken
            self._end(pipe, reset=False)
            return

        if not data:  # the other side has closed the connection
            self._end(pipe, reset=False)
        elif pipe.is_forgotten:  # drop the data, as a firewall would
            return
        elif source is pipe.client:
            self._forward_request(pipe, data)
        else:
            self._forward_reply(pipe, data)

    def _forward_request(self, pipe: _Pipe, data: bytes) -> None:
        if self.drop_requests:
            return

        # A pipe ends when it loses a reply. So a second request on it must not use up another of the replies to lose.
        may_lose_reply = self._replies_to_lose and not pipe.loses_reply
        if may_lose_reply and self._lose_replies_to in data:
            self._replies_to_lose -= 1
            self.unanswered.append(data)
            pipe.loses_reply = True

        self.to_server += len(data)
        pipe.deliveries.append(_Delivery(time.monotonic() + self.delay, pipe.server, data))

    def _forward_reply(self, pipe: _Pipe, data: bytes) -> None:
        if self.drop_replies:
            return
        if pipe.loses_reply:
            self._end(pipe, reset=True)
            return

        self.to_client += len(data)
        pipe.deliveries.append(_Delivery(time.monotonic() + self.delay, pipe.client, data))

    def _send_due(self, pipe: _Pipe) -> None:
        """Send the data whose delay is over."""
        while pipe.is_open and pipe.deliveries:
            if pipe.deliveries[0].due > time.monotonic():
                return
            _, receiver, data = pipe.deliveries.popleft()

            is_dripping = self.drip and receiver is pipe.client
            if is_dripping and len(data) > 1:  # send one byte now, and queue the rest again
                pipe.deliveries.appendleft(_Delivery(time.monotonic() + self.drip, receiver, data[1:]))
                data = data[:1]

            connection = pipe.tls[receiver] if pipe.tls else receiver
            try:
                connection.sendall(data)
            except OSError:
                self._end(pipe, reset=True)

    def _end(self, pipe: _Pipe, *, reset: bool) -> None:
        """Close both sockets of a pipe, unless that was done before. With ``reset``, the peers get a TCP reset."""
        if not pipe.is_open:
            return
        pipe.is_open = False
        self._pipes.discard(pipe)

        # Each step may fail if the socket is broken or the selector is closed. The other steps must still happen.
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
    """The proxy between the backends and their store. A subclass sets it."""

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
        self.proxy.cut(reset=False)  # the open connections have lost data
        self.let_calls_take(self.patient)

    def forget_connections(self) -> None:
        """Drop all data of the open connections. New ones work."""
        self.let_calls_take(10 * self.hasty)
        self.proxy.forget()

    def slow_down(self) -> None:
        """Make each answer take twice the timeout of a call, until ``mend()``."""
        self.let_calls_take(self.hasty)
        self.proxy.delay = self.hasty  # for the request, and again for the answer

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
