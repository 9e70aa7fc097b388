"""Opens connections: TCP, TLS, password, protocol and database, within one deadline."""

from __future__ import annotations

import re
import socket
import threading
from contextlib import ExitStack, suppress
from time import monotonic
from weakref import WeakSet

from rdzv_core.endpoint import Address
from rdzv_core.kit.dialling import dial

from .answers import fields_in
from .attempt import Obstacle
from .connection import Target
from .refusals import Then, meaning_of
from .resp import NotRedis, Refusal
from .stream import Stream

__all__ = ["Dialler"]

_NO_HELLO = frozenset({"NOPROTO", "NOPERM", "no command", "unknown"})
_TEARS_PUSHES = (9,), (9, 1, 2)
"""From the first to before the second of these versions, Valkey tears a message apart that a connection sends to
itself: a large one always, and each one if it has many I/O threads."""


class Dialler:
    """Opens the connections of one client, and closes them all in the end."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._streams: WeakSet[Stream] = WeakSet()
        self.closed = threading.Event()

    def open(self, target: Target, address: Address | None, deadline: float) -> Stream:
        """Return a connection on which Redis has answered. The address None is the target's Unix socket.

        Raises:
            Exception: One of :data:`rdzv_redis.attempt.FAILURES`.
        """
        try:
            if target.protocol == 3 or target.mode == "cluster":
                with suppress(ConnectionResetError):  # twemproxy's answer to a command that it does not know
                    return self._log_in(target, address, deadline, says_hello=True)
            return self._log_in(target, address, deadline, says_hello=False)
        except (OSError, NotRedis) as error:
            obstacle = _explain(error, target, address, deadline)
            if obstacle is None:
                raise
            raise obstacle from error

    def _log_in(self, target: Target, address: Address | None, deadline: float, *, says_hello: bool) -> Stream:
        try:
            password = target.read_password()
            stream = _connect(target, address, deadline)
        except ValueError as error:  # a file was there at the start, so it is probably being replaced
            raise Obstacle(str(error), Then.REPORT) from error
        with ExitStack() as unless_in:
            unless_in.callback(stream.close)
            with self._lock:
                self._streams.add(stream)
                if self.closed.is_set():
                    stream.close()
            if target.username:
                stream.ask(deadline, "AUTH", target.username, password or "")
            elif password:
                stream.ask(deadline, "AUTH", password)
            if says_hello:
                _greet(stream, deadline, "HELLO", target.protocol)
            elif not (target.username or password):
                _greet(stream, deadline, "PING")
            if stream.hello.get(b"mode") == b"sentinel":
                raise Obstacle(
                    "this is a Sentinel, which knows the server but stores nothing. Write "
                    f"{'rediss' if target.has_tls else 'redis'}+sentinel://{address}/SERVICE, with the name that the "
                    "Sentinel monitors.",
                    Then.GIVE_UP,
                )
            if target.database:
                stream.ask(deadline, "SELECT", target.database)
            unless_in.pop_all()
        version = tuple(map(int, re.findall(r"\d{1,9}", repr(stream.hello.get(b"version")))))
        tears = stream.hello.get(b"server") == b"valkey" and _TEARS_PUSHES[0] <= version < _TEARS_PUSHES[1]
        stream.takes_both = stream.hello.get(b"proto") == 3 and not tears
        stream.is_sharded = target.mode == "cluster" and version[:1] != (6,)
        return stream

    def close(self) -> None:
        """Close all connections, also those that are opened later."""
        with self._lock:
            self.closed.set()
            streams = [*self._streams]
        for stream in streams:
            stream.close()


def _greet(stream: Stream, deadline: float, *command: str | int) -> None:
    """A server that does not know or allow the command is used with RESP2."""
    try:
        reply = stream.ask(deadline, *command)
    except Refusal as refusal:
        if meaning_of(refusal).code not in _NO_HELLO:
            raise
    else:
        with suppress(TypeError, ValueError):
            stream.hello = fields_in(reply)


def _connect(target: Target, address: Address | None, deadline: float) -> Stream:
    seconds = max(deadline - monotonic(), 0.001)
    if address is None:
        with ExitStack() as unless_connected:
            opened = unless_connected.enter_context(socket.socket(socket.AF_UNIX))
            opened.settimeout(seconds)
            opened.connect(target.endpoint.path)
            unless_connected.pop_all()
        return Stream(opened)
    if target.has_tls:
        from . import tls

        return tls.connect(target, address, deadline)
    return Stream(dial(address.host, address.port, seconds))


def _explain(error: Exception, target: Target, address: Address | None, deadline: float) -> Obstacle | None:
    """Find out why a server took the connection and then did not answer as Redis does."""
    is_closed = isinstance(error, (ConnectionResetError, BrokenPipeError))
    is_foreign = isinstance(error, NotRedis)
    if address is not None and (target.has_tls or is_closed or is_foreign):
        from . import tls

        if target.has_tls and not is_foreign:
            return tls.explain(error, target)
        if not target.has_tls and tls.is_spoken_at(address, deadline):
            return Obstacle(
                "this port speaks TLS. Begin the endpoint with rediss:// instead of redis://.", Then.GIVE_UP
            )
    if is_foreign:
        return Obstacle(f"this is not a Redis server. Check the port. It said: {error}", Then.GIVE_UP)
    if is_closed:
        return Obstacle(
            f"the connection was closed before any answer ({error}). A proxy does that if it has no server, and a port "
            "for TLS if the endpoint does not begin with rediss://.",
            Then.RECONNECT,
        )
    return None
