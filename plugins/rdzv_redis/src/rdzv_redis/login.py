"""Opens connections of redis-py within one deadline, and explains why that failed."""

from __future__ import annotations

import re
import threading
from collections.abc import Sequence
from concurrent.futures import wait
from contextlib import suppress
from typing import Any
from weakref import WeakSet

import redis
from redis.asyncio.connection import Connection, SSLConnection, UnixDomainSocketConnection

from rdzv_core.endpoint import Address
from rdzv_core.kit.dialling import awaiting, dial, in_thread, resolve, time_left
from rdzv_core.kit.patience import Patience
from rdzv_core.kit.tls_errors import diagnose, speaks_tls

from .answers import fields_in
from .connection import Target
from .refusals import FAILURES, NOT_OFFERED, NotRedis, Obstacle, Refusal, Then, next_step
from .stream import Stream

__all__ = ["Dialler"]

_OTHER_NAME = (62, 64)  # X509_V_ERR_HOSTNAME_MISMATCH and X509_V_ERR_IP_ADDRESS_MISMATCH
_CLIENT_FILES = "the options ssl_certfile and ssl_keyfile"
_NO_TLS = "timeout; if this port has no TLS, write redis://"
_NO_LOGIN = "the credential provider has not answered yet"
_TEARS_PUSHES = (9,), (9, 1, 2)
"""From the first to before the second of these versions, Valkey tears a message apart that a connection sends to
itself: a large one always, and each one if it has many I/O threads."""


class Dialler:
    """Opens the connections of one client, and closes them all in the end."""

    def __init__(self, patience: Patience) -> None:
        self._patience = patience
        self._lock = threading.Lock()
        self._streams: WeakSet[Stream] = WeakSet()
        self.closed = threading.Event()
        self.names: dict[Address, str] = {}  # the host names that a cluster announces beside IP addresses

    def open(self, target: Target, address: Address | None, deadline: float, ips: Sequence[str] = ()) -> Stream:
        """Log in at the first IP address that takes a connection. The address None is the target's Unix socket."""
        try:
            ips = (ips or resolve(address.host, address.port, time_left(deadline))) if address else [""]
            login = in_thread(target.read_login) if target.credential_provider else None
            with awaiting(_NO_LOGIN):
                if login and not wait([login], time_left(deadline)).done:
                    raise TimeoutError(_NO_LOGIN)
            return self._log_in(target, address, [*ips], login.result() if login else target.read_login(), deadline)
        except (OSError, NotRedis) as error:
            if obstacle := _explain(error, target, address, deadline):
                raise obstacle from error
            raise
        except ValueError as error:  # a file was there at the start, so it is probably being replaced
            raise Obstacle(str(error), Then.REPORT) from error

    def open_primary(self, target: Target, address: Address, deadline: float) -> Stream:
        """Log in on a server that others have named. Their news may be old."""
        try:
            stream = self.open(target, address, deadline)
        except (Obstacle, OSError) as failure:
            then = Then.RECONNECT if isinstance(failure.__cause__, NotRedis) else next_step(failure)
            raise Obstacle(f"the primary {address} was not reached: {failure}", then) from failure
        if stream.is_replica:
            stream.close()
            raise Obstacle(f"{address} was named as the primary, but is a replica now.", Then.RECONNECT)
        return stream

    def _log_in(
        self, target: Target, address: Address | None, ips: list[str], login: dict[str, Any], deadline: float
    ) -> Stream:
        protocol, has_answered, names = target.protocol, False, [address.host if address and target.has_tls else None]
        if address and address.host in ips and address not in target.endpoint.addresses:
            # Sentinels and clusters name servers by IP address. The certificate may have a host of the endpoint.
            names += filter(None, [self.names.get(address), *(one.host for one in target.endpoint.addresses)])
        while True:
            where = {"host": ips[0], "port": address.port} if address else {"path": target.endpoint.path}
            connection = _connection(target, protocol=protocol, socket_connect_timeout=None, **where, **login)
            stream = Stream(connection, address, names[0], self._patience)
            stream.has_answered = has_answered
            with self._lock:
                self._streams.add(stream)
                if self.closed.is_set():
                    stream.close()
            try:
                if address is not None:
                    # A dead address must not hide the others. TCP's own retries would be late after an outage.
                    share = min(time_left(deadline), target.read_timeout) / len(ips)
                    stream.tap.socket = dial(ips[0], address.port, share)
                with awaiting(_NO_TLS if target.has_tls else "it has not answered the login yet"):
                    return _greet(stream, target, deadline)
            except FAILURES as failure:
                stream.close()
                if getattr(failure, "verify_code", 0) in _OTHER_NAME and names[1:]:
                    del names[0]
                elif stream.tap.transport is None and ips[1:] and diagnose(failure) is None:
                    del ips[0]
                elif stream.tap.transport and protocol == 3 and _lacks_resp3(failure, stream):
                    protocol, has_answered = 2, isinstance(failure, Refusal)
                else:
                    raise

    def close(self) -> None:
        """Close all connections, also those that are opened later."""
        with self._lock:
            self.closed.set()
            for stream in self._streams:
                stream.close()


def _connection(target: Target, **settings: Any) -> Any:
    kind = SSLConnection if target.has_tls else UnixDomainSocketConnection if "path" in settings else Connection
    settings |= target.passed_on if target.is_of_client else {"client_name": target.passed_on.get("client_name")}
    settings |= {"driver_info": None} if hasattr(redis, "DriverInfo") else {}  # else it parses its own metadata
    connection: Any = kind(db=target.database, socket_timeout=None, **settings)
    connection.driver_info = connection.lib_name = connection.lib_version = None  # saves two commands
    if target.has_tls and not target.is_of_client:  # redis-py would also trust the system's authorities
        connection.ssl_context.context = target.read_certificates()
    return connection


def _greet(stream: Stream, target: Target, deadline: float) -> Stream:
    """Log in, and find out what kind of server this is."""
    connection, replies = stream.connection, []
    read = connection.read_response

    async def read_and_keep(*arguments: Any, **more: Any) -> Any:  # most versions of redis-py drop the reply to HELLO
        replies.append(await read(*arguments, **more))
        stream.has_answered = True
        return replies[-1]

    connection.read_response = read_and_keep
    stream.connect(deadline)
    del connection.read_response
    hello = replies[0] if connection.protocol == 3 else {}
    if not isinstance(hello, dict):
        raise NotRedis(repr(hello)[:40])
    if hello and connection.password and not connection.username:
        stream.ask(deadline, "AUTH", connection.password)  # HELLO does not tell if the server has no password
    if not hello and target.mode in ("sentinel", "cluster"):
        with suppress(TypeError, ValueError, LookupError):
            said = stream.ask_if_allowed(deadline, "HELLO", 2)
            hello = fields_in(said) if said else {b"role": stream.ask_if_allowed(deadline, "ROLE")[0]}
    elif not stream.has_answered and (target.mode == "single" or target.has_tls):
        stream.ask_if_allowed(deadline, "PING")  # the first answer shows mistakes with TLS
    if hello.get(b"mode") == b"sentinel":
        url = f"{'rediss' if target.has_tls else 'redis'}+sentinel://{stream.address}/SERVICE"
        advice = f"Write {url}, with the name that the Sentinel monitors."
        raise Obstacle(f"this is a Sentinel, which knows the server but stores nothing. {advice}", Then.GIVE_UP)
    version = tuple(map(int, re.findall(r"\d{1,9}", repr(hello.get(b"version")))))
    tears = hello.get(b"server") == b"valkey" and _TEARS_PUSHES[0] <= version < _TEARS_PUSHES[1]
    stream.takes_both = hello.get(b"proto") == 3 and not tears
    stream.is_sharded = target.mode == "cluster" and version[:1] != (6,)
    stream.is_replica = hello.get(b"role") in (b"replica", b"slave")
    return stream


def _lacks_resp3(failure: Exception, stream: Stream) -> bool:
    if isinstance(failure, Refusal):  # some proxies want AUTH before HELLO
        return failure.code in NOT_OFFERED or (failure.code == "NOAUTH" and bool(stream.connection.password))
    # twemproxy closes the connection at a command that it does not know.
    return isinstance(failure, ConnectionResetError) or (isinstance(failure, NotRedis) and stream.has_answered)


def _explain(error: Exception, target: Target, address: Address | None, deadline: float) -> Obstacle | None:
    """Find out why a server took the connection and then did not answer as Redis does."""
    tls = diagnose(error, ca="the options ssl_ca_certs and ssl_check_hostname", cert=_CLIENT_FILES, plain="redis://")
    if tls and tls.permanent:
        return Obstacle(f"{tls.reason}.", Then.GIVE_UP)
    if target.has_tls and str(error) == "timeout":
        error.args = (_NO_TLS,)
    if not tls and not isinstance(error, ConnectionResetError | BrokenPipeError | NotRedis):
        return None
    if address and not target.has_tls and speaks_tls(address.host, address.port, min(time_left(deadline), 2)):
        return Obstacle("this port speaks TLS. Begin the endpoint with rediss:// instead of redis://.", Then.GIVE_UP)
    if isinstance(error, NotRedis):
        return Obstacle(f"this is not a Redis server. Check the port. It said: {error}", Then.GIVE_UP)
    other = "a port for TLS if the endpoint does not begin with rediss://"
    if target.has_tls:
        other = f"a port without TLS, and Redis at maxclients or if it wants a client certificate: see {_CLIENT_FILES}"
    advice = f"A proxy does that if it has no server. So does {other}."
    return Obstacle(f"the connection was closed before any answer ({error}). {advice}", Then.RECONNECT)
