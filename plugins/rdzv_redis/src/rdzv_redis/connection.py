"""From an endpoint with options, or a user's client, to a :class:`Target`: where the server is, and how to log in."""

from __future__ import annotations

import os
import pkgutil
import re
import ssl
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any, TypeAlias

import redis

from rdzv_core.endpoint import Address, Endpoint
from rdzv_core.kit.tls import client_context
from rdzv_core.options import OptionValues, read_options
from rdzv_core.text import clean, mask_secrets, read_secret_file

from .options import REDIS_OPTIONS
from .urls import Mode, read_url

__all__ = ["Server", "Target", "target_of", "target_with"]

Server: TypeAlias = "str | redis.Redis | redis.RedisCluster"

_OF_CALLS = ("read_timeout", "max_connections", "key_prefix", "wait_replicas")
_OF_LOGINS = ("ssl_check_hostname", "sentinel_username", "sentinel_password", "sentinel_tls")
_OF_CLIENTS = re.compile("client_name|ssl_(?!.*ocsp).*")
_PASSWORD_FILES = ("password_file", "sentinel_password_file")
_TLS_FILES = ("ssl_ca_certs", "ssl_certfile", "ssl_keyfile")


@dataclass(frozen=True, slots=True, kw_only=True)
class Target:
    """A server, and how to enter. Its text forms hide the password."""

    endpoint: Endpoint
    mode: Mode = "single"
    service: str = ""
    """The name under which Sentinels monitor the primary."""
    database: int = 0
    username: str | None = None
    password: str | None = field(default=None, repr=False)
    password_file: Path | None = None
    read_timeout: float = 2.0
    """Seconds that a whole call may take, while the server is fast."""
    max_connections: int = 64
    key_prefix: str = "rdzv"
    ssl_ca_certs: Path | None = None
    ssl_certfile: Path | None = None
    ssl_keyfile: Path | None = None
    ssl_check_hostname: bool = True
    protocol: int = 3
    wait_replicas: int = 0
    sentinel_username: str | None = None
    sentinel_password: str | None = field(default=None, repr=False)
    sentinel_password_file: Path | None = None
    sentinel_tls: bool = True
    credential_provider: redis.CredentialProvider | None = field(default=None, repr=False)
    passed_on: Mapping[str, Any] = field(default_factory=dict, repr=False, hash=False)
    """More arguments for the connections of redis-py."""
    is_of_client: bool = False
    """The settings are those of a user's client. Only such a target has the next two."""
    of_sentinels: Target | None = None
    address_remap: Callable[[tuple[str, int]], tuple[str, int]] | None = None

    def __str__(self) -> str:
        return str(self.endpoint if self.endpoint.scheme else self.endpoint.addresses[0])

    @property
    def prefix(self) -> str:
        """What all names begin with. The databases of a server share its channels, so each has names of its own."""
        return f"{self.key_prefix}:db{self.database}" if self.database else self.key_prefix

    @property
    def has_tls(self) -> bool:
        """Whether connections are encrypted."""
        return self.endpoint.scheme.startswith("rediss")

    def sentinel_login(self) -> Target:
        """How to log in to a Sentinel."""
        login = self.of_sentinels or replace(
            self,
            endpoint=self.endpoint if self.sentinel_tls else replace(self.endpoint, scheme="redis+sentinel"),
            username=self.sentinel_username,
            password=self.sentinel_password,
            password_file=self.sentinel_password_file,
            credential_provider=None,
            passed_on={key: value for key, value in self.passed_on.items() if key != "client_name"},
        )
        return replace(login, mode="witness", database=0, protocol=2)

    def remap(self, address: Address) -> Address:
        """Where this node reaches a server that its cluster names."""
        host, port = (self.address_remap or (lambda same: same))((address.host, address.port))
        return Address(host=host, port=int(port))

    def read_login(self) -> dict[str, Any]:
        """Return user and password for a new connection. Raises ``ValueError`` if their source fails."""
        if self.credential_provider is None:
            return {"username": self.username, "password": self.read_password()}
        try:
            given = self.credential_provider.get_credentials()
        except Exception as error:
            raise ValueError(f"the credential provider failed: {mask_secrets(repr(error))}") from error
        match given:
            case [str() | bytes() as password] | [str() | bytes() | None, str() | bytes() as password]:
                return {"username": given[0] if given[1:] else self.username, "password": password}
        raise ValueError("the credential provider must return (user, password) or (password,).")

    def read_password(self) -> str | None:
        """Return the password. Its file is read each time, since it may be renewed. May raise ``ValueError``."""
        if self.password is not None or self.password_file is None:
            return self.password
        is_sentinels = self.password_file is self.sentinel_password_file
        return read_secret_file("sentinel_password_file" if is_sentinels else "password_file", self.password_file)

    def read_certificates(self) -> ssl.SSLContext:
        """Return the TLS context. Its files are read each time, since they may be renewed. May raise ``ValueError``."""
        ca, cert, key = self.ssl_ca_certs, self.ssl_certfile, self.ssl_keyfile
        context = client_context(ca=ca, cert=cert, key=key, check_hostname=self.ssl_check_hostname, options=_TLS_FILES)
        try:
            if "ssl_min_version" in self.passed_on:
                context.minimum_version = ssl.TLSVersion(int(self.passed_on["ssl_min_version"]))
            if "ssl_ciphers" in self.passed_on:
                context.set_ciphers(self.passed_on["ssl_ciphers"])
        except (ValueError, ssl.SSLError) as error:
            raise ValueError(f"ssl_ciphers or ssl_min_version (772 is TLS 1.3) is invalid: {error}") from error
        return context


def target_of(endpoint: Server | None, options: Mapping[str, Any], environ: Mapping[str, str]) -> Target:
    """Understand an endpoint, or a client, with options as a user writes them; see :func:`target_with`."""
    values = read_options(REDIS_OPTIONS, config=options, environ=environ)
    if endpoint is None or isinstance(endpoint, str):
        return target_with(values, endpoint)
    if unused := sorted(set(options) - {*_OF_CALLS, "redis_protocol"}):
        raise ValueError(f"Option '{unused[0]}' cannot be used with a client of redis-py. Set it on the client.")
    ours = Target(endpoint=Endpoint(), protocol=values["redis_protocol"], **{name: values[name] for name in _OF_CALLS})
    return _with_client(ours, endpoint)


def target_with(values: OptionValues, endpoint: str | None) -> Target:
    """Understand an endpoint. Opens no connection, but checks the files that the options name.

    Args:
        values: The values of :data:`REDIS_OPTIONS`.
        endpoint: One of the forms in the README. Empty: the option ``redis_url``, else ``localhost:6379``.

    Raises:
        ValueError: Something is not understood, contradicts itself, or names a file that cannot be used. The error
            shows no password.
    """
    url = read_url(clean(endpoint or "") or values["redis_url"] or "")
    where = url.endpoint
    values = values.with_query(url.options, where)
    named = [name for name in (*_PASSWORD_FILES, *_TLS_FILES) if values[name]]
    files: dict[str, Any] = {name: Path(os.path.expanduser(values[name])).absolute() for name in named}
    target = Target(
        endpoint=where,
        mode=url.mode,
        service=url.service,
        database=url.database,
        username=where.user or values["redis_username"],
        password=where.password or values["redis_password"],
        protocol=values["redis_protocol"],
        credential_provider=_load_provider(values["credential_provider"]) if values["credential_provider"] else None,
        passed_on=url.passed_on,
        **{name: values[name] for name in (*_OF_CALLS, *_OF_LOGINS)} | files,
    )
    if target.read_password() and target.credential_provider:
        raise ValueError("Both a password and the option 'credential_provider' are given. Remove one of them.")
    if target.mode == "sentinel":
        target.sentinel_login().read_password()
    if for_tls := [name for name in (*named, *url.passed_on) if name.startswith("ssl_")]:
        if not target.has_tls:
            scheme = "rediss" if target.mode == "single" else f"rediss+{target.mode}"
            raise ValueError(
                f"Option '{for_tls[0]}' is given, but the endpoint '{where}' is not encrypted; write {scheme}://."
            )
        target.read_certificates()
    return target


def _load_provider(name: str) -> Any:
    try:
        found = pkgutil.resolve_name(name)
        provider = found() if isinstance(found, type) or not hasattr(found, "get_credentials") else found
        provider.get_credentials  # noqa: B018 - fails for anything else
    except Exception as error:
        advice = "Expected MODULE:NAME of a CredentialProvider of redis-py, in a module on PYTHONPATH"
        raise ValueError(mask_secrets(f"Option 'credential_provider': {name!r} gives {error!r}. {advice}.")) from error
    return provider


def _with_client(target: Target, client: Any) -> Target:
    """Return ``target`` with the server, login and TLS of a ``Redis``, a ``RedisCluster`` or a ``master_for()``."""
    if isinstance(client, redis.RedisCluster):
        nodes = client.get_nodes()  # type: ignore[no-untyped-call]
        addresses = tuple(Address(host=node.host, port=node.port) for node in nodes)
        target = replace(target, mode="cluster", address_remap=client.nodes_manager.address_remap)
        return _with_pool(target, client.get_redis_connection(nodes[0]).connection_pool, addresses)
    if not isinstance(client, redis.Redis):
        raise TypeError(f"Expected an endpoint, Redis, RedisCluster or Sentinel.master_for(), not {type(client)}.")
    pool: Any = client.connection_pool
    if not isinstance(pool, redis.SentinelConnectionPool):
        return _with_pool(target, pool, ())
    sentinels = [_with_pool(target, one.connection_pool, ()) for one in pool.sentinel_manager.sentinels]
    target = replace(target, mode="sentinel", service=pool.service_name, of_sentinels=sentinels[0])
    return _with_pool(target, pool, tuple(one.endpoint.addresses[0] for one in sentinels))


def _with_pool(target: Target, pool: Any, addresses: tuple[Address, ...]) -> Target:
    given = pool.connection_kwargs
    has_tls = issubclass(pool.connection_class, redis.SSLConnection)
    for setting, is_set in {
        "connection_class": not pool.connection_class.__module__.startswith("redis."),
        "redis_connect_func": given.get("redis_connect_func") and target.mode != "cluster",  # a cluster sets its own
        "ssl_cert_reqs": has_tls and given.get("ssl_cert_reqs", "required") in (None, "none", 0),
        "ssl_validate_ocsp": given.get("ssl_validate_ocsp") or given.get("ssl_validate_ocsp_stapled"),
    }.items():
        if is_set:
            raise ValueError(f"rdzv-redis cannot follow the setting {setting} of this client. Pass one without it.")
    scheme = ("rediss" if has_tls else "redis") + ("" if target.mode == "single" else f"+{target.mode}")
    addresses = addresses or (Address(host=given.get("host", "localhost"), port=int(given.get("port", 6379))),)
    where = Endpoint(scheme=scheme, addresses=addresses, path=target.service and f"/{target.service}")
    return replace(
        target,
        endpoint=Endpoint(scheme="unix", path=given["path"]) if "path" in given else where,
        database=int(given.get("db") or 0),
        **{name: given.get(name) for name in ("username", "password", "credential_provider")},
        passed_on={name: value for name, value in given.items() if _OF_CLIENTS.fullmatch(name) and value is not None},
        is_of_client=True,
    )
