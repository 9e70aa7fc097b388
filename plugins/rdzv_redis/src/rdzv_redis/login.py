"""Opens connections of redis-py within one deadline, and explains why that failed."""

from __future__ import annotations

import re
import threading
from collections.abc import Sequence
from concurrent.futures import wait
from contextlib import suppress
from typing import Any
from weakref import WeakSet

from rdzv_core.endpoint import Address
from rdzv_core.kit.dialling import awaiting, dial, in_thread, resolve, time_left
from rdzv_core.kit.patience import Patience
from rdzv_core.kit.tls_errors import diagnose, speaks_tls

from .answers import fields_in
from .redis_py import connect_and_keep_replies, new_connection
from .refusals import FAILURES, NOT_OFFERED, NotRedis, Obstacle, Refusal, Then, next_step
from .stream import Stream
from .target import Target

__all__ = ["Dialler"]

_NAME_MISMATCH = (62, 64)  # X509_V_ERR_HOSTNAME_MISMATCH and X509_V_ERR_IP_ADDRESS_MISMATCH
_CLIENT_FILES = "the options ssl_certfile and ssl_keyfile"
_NO_TLS = "timeout; if this port has no TLS, write redis://"
_NO_LOGIN = "the credential provider has not answered yet"
_LONGEST_QUOTE = 40  # characters of a strange answer that an error shows
_LONGEST_TLS_CHECK = 2  # seconds to find out whether a port speaks TLS

# These versions of Valkey (SINCE <= version < UNTIL) damage a message that a connection publishes to itself. That
# always happens to a large message, and to each message if the server has many I/O threads.
_VALKEY_TEARS_SINCE = (9,)
_VALKEY_TEARS_UNTIL = (9, 1, 2)


class Dialler:
    """Opens the connections of one client, and closes them all in the end."""

    def __init__(self, patience: Patience) -> None:
        self._patience = patience
        self._lock = threading.Lock()
        self._streams: WeakSet[Stream] = WeakSet()
        self.closed = threading.Event()
        self.names: dict[Address, str] = {}  # the host names that a cluster announces beside IP addresses

    def open(self, target: Target, address: Address | None, deadline: float, ips: Sequence[str] = ()) -> Stream:
        """Connect to a server, and log in.

        Args:
            target: The endpoint, and how to log in.
            address: The server; None for the target's Unix socket.
            deadline: When to give up, by the monotonic clock.
            ips: The IP addresses to try, until one takes a connection. By default, the host of ``address`` is
                resolved.
        """
        try:
            if address is None:
                ips = [""]  # one try; a Unix socket has no IP address
            elif not ips:
                ips = resolve(address.host, address.port, time_left(deadline))
            login = _read_login(target, deadline)
            return self._log_in(target, address, list(ips), login, deadline)
        except (OSError, NotRedis) as error:
            if obstacle := _explain(error, target, address, deadline):
                raise obstacle from error
            raise
        # The credential provider has failed, or a file with a password or a certificate cannot be read. The file was
        # readable at the start, so it is probably being replaced: the error is not permanent.
        except ValueError as error:
            raise Obstacle(str(error), Then.REPORT) from error

    def open_primary(self, target: Target, address: Address, deadline: float) -> Stream:
        """Log in on the server that Sentinels or a cluster have named as the primary. It may no longer be that."""
        try:
            stream = self.open(target, address, deadline)
        except (Obstacle, OSError) as failure:
            # If the answer is not from Redis, another program has taken over the address. That is no wrong setting, so
            # reconnect: the next try asks for the primary again.
            then = Then.RECONNECT if isinstance(failure.__cause__, NotRedis) else next_step(failure)
            raise Obstacle(f"the primary {address} was not reached: {failure}", then) from failure

        if stream.is_replica:
            stream.close()
            raise Obstacle(f"{address} was named as the primary, but is a replica now.", Then.RECONNECT)
        return stream

    def _log_in(
        self, target: Target, address: Address | None, ips: list[str], login: dict[str, Any], deadline: float
    ) -> Stream:
        """Try the IP addresses, the names for the certificate, and the versions of RESP, until a login works."""
        tls_names = self._tls_names(target, address, ips)
        protocol = target.protocol
        has_answered = False  # whether an earlier try has shown that the server speaks the protocol of Redis
        while True:
            where = {"host": ips[0], "port": address.port} if address else {"path": target.endpoint.path}
            connection = new_connection(target, protocol=protocol, socket_connect_timeout=None, **where, **login)
            stream = Stream(connection, address, tls_names[0], self._patience)
            stream.has_answered = has_answered  # the first reply during this login sets it too
            self._track(stream)

            try:
                if address is not None:
                    # Each IP address gets a part of the time, so that a dead one leaves time for the others. And after
                    # an outage, a new connection succeeds sooner than TCP's own retries would.
                    dial_timeout = min(time_left(deadline), target.read_timeout) / len(ips)
                    stream.tap.socket = dial(ips[0], address.port, dial_timeout)
                with awaiting(_NO_TLS if target.has_tls else "it has not answered the login yet"):
                    return _greet(stream, target, deadline)
            except FAILURES as failure:
                stream.close()
                was_connected = stream.tap.transport is not None  # asyncio makes it after the handshake of TLS, if any
                is_name_mismatch = getattr(failure, "verify_code", 0) in _NAME_MISMATCH

                may_try_next_ip = not was_connected and len(ips) > 1
                may_try_resp2 = was_connected and protocol == 3

                if is_name_mismatch and len(tls_names) > 1:
                    del tls_names[0]
                elif may_try_next_ip and not _is_tls_failure(failure):
                    # This IP address is unreachable, but the next one may work.
                    del ips[0]
                elif may_try_resp2 and _lacks_resp3(failure, stream):
                    protocol = 2
                    has_answered = isinstance(failure, Refusal)  # an error reply proves Redis, which saves a PING
                else:
                    raise

    def _tls_names(self, target: Target, address: Address | None, ips: list[str]) -> list[str | None]:
        """Return the names that the server's certificate may have, in the order to try them. None: without TLS."""
        if address is None:
            return [None]

        names = [address.host if target.has_tls else None]
        # Sentinels and clusters name servers by IP address, but a certificate usually has host names. So also try the
        # name that the cluster gives for this server, and the hosts of the endpoint.
        is_announced_by_ip = address.host in ips and address not in target.endpoint.addresses
        if is_announced_by_ip:
            endpoint_hosts = [listed.host for listed in target.endpoint.addresses]
            name_in_cluster = self.names.get(address)
            names += [name for name in (name_in_cluster, *endpoint_hosts) if name]
        return names

    def _track(self, stream: Stream) -> None:
        """Let :meth:`close` close this stream too."""
        with self._lock:
            self._streams.add(stream)
            if self.closed.is_set():
                stream.close()

    def close(self) -> None:
        """Close all connections, also those that are opened later."""
        with self._lock:
            self.closed.set()
            for stream in self._streams:
                stream.close()


def _is_tls_failure(failure: Exception) -> bool:
    return diagnose(failure) is not None


def _read_login(target: Target, deadline: float) -> dict[str, Any]:
    """Return user and password. A credential provider runs in a thread: if it hangs, it must not hold up the call."""
    login = in_thread(target.read_login) if target.credential_provider else None  # a future, if there is a provider
    with awaiting(_NO_LOGIN):
        if login is not None and not wait([login], time_left(deadline)).done:
            raise TimeoutError(_NO_LOGIN)
    return target.read_login() if login is None else login.result()


def _greet(stream: Stream, target: Target, deadline: float) -> Stream:
    """Log in, and find out what kind of server this is."""
    hello = _log_in_and_read_hello(stream, target, deadline)
    if hello.get(b"mode") == b"sentinel":
        scheme = "rediss" if target.has_tls else "redis"
        advice = f"Write {scheme}+sentinel://{stream.address}/SERVICE, with the name that the Sentinel monitors."
        raise Obstacle(f"this is a Sentinel, which knows the server but stores nothing. {advice}", Then.GIVE_UP)

    # The version may be missing, or of any type. repr() gives a text to search in each case.
    version_text = repr(hello.get(b"version"))
    version = tuple(int(number) for number in re.findall(r"\d{1,9}", version_text))  # b'7.2.4' gives (7, 2, 4)
    tears_messages = hello.get(b"server") == b"valkey" and _VALKEY_TEARS_SINCE <= version < _VALKEY_TEARS_UNTIL
    has_sharded_channels = version[:1] != (6,)  # they came with Redis 7

    # Commands and messages can share one connection with RESP3, unless that would damage the messages. Otherwise the
    # client opens a second connection for messages.
    stream.takes_both = hello.get(b"proto") == 3 and not tears_messages
    # With sharded channels, the client uses SSUBSCRIBE, and its scripts use SPUBLISH.
    stream.is_sharded = target.mode == "cluster" and has_sharded_channels
    stream.is_replica = hello.get(b"role") in (b"replica", b"slave")
    return stream


def _log_in_and_read_hello(stream: Stream, target: Target, deadline: float) -> dict[bytes, Any]:
    """Log in, and return the fields of the server's answer to HELLO, such as its version and role.

    A login with RESP2 has no HELLO. The fields are then empty, unless the role is needed.
    """
    connection = stream.connection
    replies = connect_and_keep_replies(stream, deadline)
    hello = replies[0] if connection.protocol == 3 else {}
    if not isinstance(hello, dict):
        raise NotRedis(repr(hello)[:_LONGEST_QUOTE])

    # HELLO accepts any password if the server has none. Only AUTH without a user name reports that mistake.
    has_only_password = connection.password and not connection.username
    if hello and has_only_password:
        stream.ask(deadline, "AUTH", connection.password)

    # The primary that Sentinels or a cluster have named may be a replica by now, so its role is worth a command.
    if not hello and target.mode in ("sentinel", "cluster"):
        return _ask_for_role(stream, deadline)

    # Get a first answer now, so that a wrong port or a mistake with TLS is explained as a failure of the login. A
    # connection without TLS that only asks where the primary is needs no PING: that question follows at once.
    needs_first_answer = target.mode == "single" or target.has_tls
    if needs_first_answer and not stream.has_answered:
        stream.ask_if_allowed(deadline, "PING")
    return hello


def _ask_for_role(stream: Stream, deadline: float) -> dict[bytes, Any]:
    """Return the fields of HELLO, or else only the role. Empty if the server tells neither."""
    with suppress(TypeError, ValueError, LookupError):
        if hello := stream.ask_if_allowed(deadline, "HELLO", 2):
            return fields_in(hello)
        return {b"role": stream.ask_if_allowed(deadline, "ROLE")[0]}
    return {}


def _lacks_resp3(failure: Exception, stream: Stream) -> bool:
    """Whether a login that has failed with RESP3 may work with RESP2."""
    match failure:
        case Refusal(code="NOAUTH"):  # some proxies want AUTH before HELLO
            return bool(stream.connection.password)
        case Refusal():  # RESP2 helps if the server does not know HELLO 3, or does not allow it
            return failure.code in NOT_OFFERED
        case ConnectionResetError():  # twemproxy closes the connection at a command that it does not know
            return True
        case NotRedis():  # it speaks RESP, but its answer to HELLO has another form
            return stream.has_answered
        case _:
            return False


def _port_speaks_tls(address: Address, deadline: float) -> bool:
    return speaks_tls(address.host, address.port, min(time_left(deadline), _LONGEST_TLS_CHECK))


def _explain(error: Exception, target: Target, address: Address | None, deadline: float) -> Obstacle | None:
    """Explain why a server took the connection, but did not answer as Redis does. Return None for other errors."""
    # None unless TLS has failed. The three texts tell the user which settings to change.
    tls_problem = diagnose(
        error, ca="the options ssl_ca_certs and ssl_check_hostname", cert=_CLIENT_FILES, plain="redis://"
    )
    if tls_problem and tls_problem.permanent:
        return Obstacle(f"{tls_problem.reason}.", Then.GIVE_UP)

    # A port without TLS may never answer the handshake. Put that hint into the text of the timeout, which the caller
    # raises.
    if target.has_tls and str(error) == "timeout":
        error.args = (_NO_TLS,)

    is_closed_or_garbled = isinstance(error, ConnectionResetError | BrokenPipeError | NotRedis)
    if not tls_problem and not is_closed_or_garbled:  # such as a timeout or a refused connection
        return None

    # A port with TLS closes on a client without TLS, or sends it garbage. So try a handshake, except on a Unix socket.
    if address and not target.has_tls and _port_speaks_tls(address, deadline):
        return Obstacle("this port speaks TLS. Begin the endpoint with rediss:// instead of redis://.", Then.GIVE_UP)
    if isinstance(error, NotRedis):
        return Obstacle(f"this is not a Redis server. Check the port. It said: {error}", Then.GIVE_UP)

    # The server has closed the connection. That has several possible causes, and some are temporary, so retry.
    if target.has_tls:
        other = f"a port without TLS, and Redis at maxclients or if it wants a client certificate: see {_CLIENT_FILES}"
    else:
        other = "a port for TLS if the endpoint does not begin with rediss://"
    advice = f"A proxy does that if it has no server. So does {other}."
    return Obstacle(f"the connection was closed before any answer ({error}). {advice}", Then.RECONNECT)
