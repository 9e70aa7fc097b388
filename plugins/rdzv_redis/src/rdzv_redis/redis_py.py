"""What depends on the inner parts of redis-py, because its public interface does not offer it.

* A connection takes no TLS context, and sends two commands about the library that a node does not need.
* It drops the reply to HELLO, which says what kind of server this is.
* Its exceptions lose the code of an error reply.
* A client has no public way to tell its address, login and TLS settings.

Check this module for each new version of redis-py. :mod:`rdzv_redis.loop` also expects that redis-py opens its sockets
through the running event loop.
"""

from __future__ import annotations

import re
from dataclasses import replace
from typing import TYPE_CHECKING, Any

import redis
from redis import exceptions
from redis.asyncio.connection import Connection, SSLConnection, UnixDomainSocketConnection

from rdzv_core.endpoint import Address, Endpoint

from .refusals import NotRedis, Refusal

if TYPE_CHECKING:
    from .stream import Stream
    from .target import Target

__all__ = ["connect_and_keep_replies", "failure_of", "new_connection", "with_client"]

_CODE_OF_EXCEPTION = {  # redis-py takes these out of the text, and older versions do not keep them
    "OutOfMemoryError": "OOM",
    "BusyLoadingError": "LOADING",
    "NoPermissionError": "NOPERM",
    "ClusterCrossSlotError": "CROSSSLOT",
    "NoScriptError": "NOSCRIPT",
    "ReadOnlyError": "READONLY",
    "AskError": "ASK",
    "MovedError": "MOVED",
    "TryAgainError": "TRYAGAIN",
    "ClusterDownError": "CLUSTERDOWN",
    "MasterDownError": "MASTERDOWN",
}
# Matches "ssl_certfile", but not "ssl_validate_ocsp": the connections of redis.asyncio have no OCSP.
_COPIED_FROM_CLIENT = re.compile("client_name|ssl_(?!.*ocsp).*")
_NO_CERTIFICATE_CHECK = (None, "none", 0)  # the values of ssl_cert_reqs that turn the check off; 0 is ssl.CERT_NONE
_LONGEST_QUOTE = 60  # characters of a parser's error that are shown
_DEFAULT_PORT = 6379


# -- connections


def new_connection(target: Target, **settings: Any) -> Any:
    """Make a connection of ``redis.asyncio``. It does not connect yet."""
    connection_class: Any
    if target.has_tls:
        connection_class = SSLConnection
    elif "path" in settings:
        connection_class = UnixDomainSocketConnection
    else:
        connection_class = Connection

    if target.is_of_client:  # the user has passed a client of redis-py, whose name and TLS settings we copy
        settings.update(target.passed_on)
    else:  # a URL's other settings for redis-py are about TLS, and `read_certificates` applies them
        settings["client_name"] = target.passed_on.get("client_name")

    # Without this argument, the constructor of a newer redis-py would parse its package's metadata each time.
    if hasattr(redis, "DriverInfo"):
        settings["driver_info"] = None

    connection: Any = connection_class(db=target.database, socket_timeout=None, **settings)
    # The constructor may still fill in the library's name and version, in attributes that depend on that version.
    # Clear them all, or each login would send them in two more commands.
    connection.driver_info = connection.lib_name = connection.lib_version = None

    # Use our own TLS context. That of redis-py trusts the system's authorities even if the user names one.
    if target.has_tls and not target.is_of_client:
        connection.ssl_context.context = target.read_certificates()
    return connection


def connect_and_keep_replies(stream: Stream, deadline: float) -> list[Any]:
    """Let redis-py log in, and return the replies that it has read. Most of its versions drop the reply to HELLO."""
    connection = stream.connection
    read_response = connection.read_response
    replies = []

    async def read_and_keep(*arguments: Any, **keywords: Any) -> Any:
        reply = await read_response(*arguments, **keywords)
        replies.append(reply)
        stream.has_answered = True  # tells the login that this server speaks the protocol of Redis
        return reply

    connection.read_response = read_and_keep
    stream.connect(deadline)
    del connection.read_response  # the method of the class applies again
    return replies


# -- exceptions


def failure_of(error: Exception, of_socket: Exception | None = None) -> Exception:
    """Turn what redis-py has raised into one of :data:`rdzv_redis.refusals.FAILURES`.

    Args:
        error: The exception of redis-py. It may quote a password, so it is not chained to a ``Refusal``.
        of_socket: Why the connection has ended, if that is known. redis-py may hide it.
    """
    text = str(error)
    code = _code_of(error, text)
    if code:  # this is an error reply; put its first word back if redis-py has removed it
        return Refusal(text if text.startswith(code) else f"{code} {text}")

    # A server at maxclients also sends an error reply, but redis-py raises it as a ConnectionError.
    if isinstance(error, exceptions.ResponseError) or text.startswith("max number of clients"):
        return Refusal(text)
    if isinstance(error, exceptions.TimeoutError):
        return TimeoutError("timeout")
    if not isinstance(error, exceptions.ConnectionError | OSError):  # then the parser has failed
        reason = text.removeprefix("Protocol Error: ")
        return NotRedis(reason[:_LONGEST_QUOTE])

    # The connection has failed. Return the most exact cause that is known.
    if of_socket is not None:
        return of_socket
    cause = error.__cause__ or error.__context__
    if isinstance(cause, OSError) and str(cause):  # a cause without a text would say less than redis-py's error
        return cause
    return ConnectionResetError(text)


def _code_of(error: Exception, text: str) -> str | None:
    """Return the first word of the error reply, if redis-py has taken it out of the text."""
    code_of_class = _CODE_OF_EXCEPTION.get(type(error).__name__)
    code: str | None = getattr(error, "status_code", None) or code_of_class  # only newer versions have status_code
    if code or not isinstance(error, exceptions.AuthenticationError):
        return code

    # AuthenticationError stands for three codes: NOAUTH, WRONGPASS, and ERR with a text that `Refusal` recognizes, such
    # as "no password is set".
    if "authenticat" in text.lower():  # "authentication" or "authenticated"
        return "NOAUTH"
    has_known_text = Refusal(text).code != "unknown"
    return "ERR" if has_known_text else "WRONGPASS"


# -- a user's client


def with_client(target: Target, client: Any) -> Target:
    """Return ``target`` with the server, login and TLS of a ``Redis``, a ``RedisCluster`` or a ``master_for()``."""
    if isinstance(client, redis.RedisCluster):
        return _with_cluster(target, client)
    if not isinstance(client, redis.Redis):
        raise TypeError(f"Expected an endpoint, Redis, RedisCluster or Sentinel.master_for(), not {type(client)}.")

    pool = client.connection_pool
    if isinstance(pool, redis.SentinelConnectionPool):
        return _with_sentinels(target, pool)
    return _with_pool(target, pool, addresses=())


def _with_cluster(target: Target, client: Any) -> Target:
    nodes = client.get_nodes()
    addresses = tuple(Address(host=node.host, port=node.port) for node in nodes)
    target = replace(target, mode="cluster", address_remap=client.nodes_manager.address_remap)
    pool = client.get_redis_connection(nodes[0]).connection_pool  # all nodes have the same login
    return _with_pool(target, pool, addresses)


def _with_sentinels(target: Target, pool: Any) -> Target:
    sentinels = [_with_pool(target, client.connection_pool, addresses=()) for client in pool.sentinel_manager.sentinels]
    target = replace(target, mode="sentinel", service=pool.service_name, of_sentinels=sentinels[0])
    addresses = tuple(sentinel.endpoint.addresses[0] for sentinel in sentinels)
    return _with_pool(target, pool, addresses)


def _with_pool(target: Target, pool: Any, addresses: tuple[Address, ...]) -> Target:
    """Return ``target`` with the settings of a connection pool. Without ``addresses``, also with its address."""
    settings = pool.connection_kwargs
    has_tls = issubclass(pool.connection_class, redis.SSLConnection)
    if unsupported := _find_unsupported_setting(target, pool, has_tls=has_tls):
        raise ValueError(f"rdzv-redis cannot follow the setting {unsupported} of this client. Pass one without it.")

    scheme = "rediss" if has_tls else "redis"
    if target.mode != "single":
        scheme += f"+{target.mode}"
    if not addresses:
        host = settings.get("host", "localhost")
        port = int(settings.get("port", _DEFAULT_PORT))
        addresses = (Address(host=host, port=port),)

    if "path" in settings:
        endpoint = Endpoint(scheme="unix", path=settings["path"])
    else:
        path = f"/{target.service}" if target.service else ""  # the name under which Sentinels monitor the primary
        endpoint = Endpoint(scheme=scheme, addresses=addresses, path=path)

    copied = {name: value for name, value in settings.items() if _COPIED_FROM_CLIENT.fullmatch(name)}
    return replace(
        target,
        endpoint=endpoint,
        database=int(settings.get("db") or 0),
        username=settings.get("username"),
        password=settings.get("password"),
        credential_provider=settings.get("credential_provider"),
        passed_on={name: value for name, value in copied.items() if value is not None},
        is_of_client=True,
    )


def _find_unsupported_setting(target: Target, pool: Any, *, has_tls: bool) -> str | None:
    """Return the name of a setting that our own connections would ignore."""
    settings = pool.connection_kwargs
    if not pool.connection_class.__module__.startswith("redis."):
        return "connection_class"  # the user's own subclass
    if settings.get("redis_connect_func") and target.mode != "cluster":  # a cluster sets its own
        return "redis_connect_func"
    certificate_check = settings.get("ssl_cert_reqs", "required")  # redis-py's default
    if has_tls and certificate_check in _NO_CERTIFICATE_CHECK:  # we always check the certificate
        return "ssl_cert_reqs"
    if settings.get("ssl_validate_ocsp") or settings.get("ssl_validate_ocsp_stapled"):
        return "ssl_validate_ocsp"
    return None
