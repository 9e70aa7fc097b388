"""From an endpoint and options to a :class:`Target`: where the server is, and how to log in."""

from __future__ import annotations

import os
from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import TYPE_CHECKING, Any

from rdzv_core.endpoint import Endpoint
from rdzv_core.options import OptionValues, read_options
from rdzv_core.text import clean, read_secret_file

from .options import REDIS_OPTIONS
from .urls import Mode, read_url

if TYPE_CHECKING:
    from ssl import SSLContext

__all__ = ["Target", "target_of", "target_with"]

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
    """Seconds that a whole call may take."""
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

    def __str__(self) -> str:
        if self.endpoint.scheme:
            return str(self.endpoint)
        return str(self.endpoint.addresses[0])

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
        return replace(
            self,
            endpoint=self.endpoint if self.sentinel_tls else replace(self.endpoint, scheme="redis+sentinel"),
            database=0,
            username=self.sentinel_username,
            password=self.sentinel_password,
            password_file=self.sentinel_password_file,
            protocol=2,
        )

    def read_password(self) -> str | None:
        """Return the password. Its file is read each time, since it may be renewed.

        Raises:
            ValueError: The file cannot be used.
        """
        if self.password is not None or self.password_file is None:
            return self.password
        is_sentinels = self.password_file is self.sentinel_password_file
        return read_secret_file("sentinel_password_file" if is_sentinels else "password_file", self.password_file)

    def read_certificates(self) -> SSLContext:
        """Return the settings for TLS. The files are read each time, since they may be renewed.

        Raises:
            ValueError: A file cannot be used.
        """
        from rdzv_core.kit.tls import client_context

        return client_context(
            ca=self.ssl_ca_certs,
            cert=self.ssl_certfile,
            key=self.ssl_keyfile,
            check_hostname=self.ssl_check_hostname,
            options=_TLS_FILES,
        )


def target_of(endpoint: str | None, options: Mapping[str, Any], environ: Mapping[str, str]) -> Target:
    """Understand an endpoint with options as a user writes them; see :func:`target_with`."""
    return target_with(read_options(REDIS_OPTIONS, config=options, environ=environ), endpoint)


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
    target = Target(
        endpoint=where,
        mode=url.mode,
        service=url.service,
        database=url.database,
        username=where.user or values["redis_username"],
        password=where.password or values["redis_password"],
        read_timeout=values["read_timeout"],
        max_connections=values["max_connections"],
        key_prefix=values["key_prefix"],
        ssl_check_hostname=values["ssl_check_hostname"],
        protocol=values["redis_protocol"],
        wait_replicas=values["wait_replicas"],
        sentinel_username=values["sentinel_username"],
        sentinel_password=values["sentinel_password"],
        sentinel_tls=values["sentinel_tls"],
        **{name: Path(os.path.expanduser(values[name])).absolute() for name in named},
    )
    target.read_password()
    if target.mode == "sentinel":
        target.sentinel_login().read_password()
    if for_tls := [name for name in named if name in _TLS_FILES]:
        if not target.has_tls:
            scheme = "rediss" if target.mode == "single" else f"rediss+{target.mode}"
            raise ValueError(
                f"Option '{for_tls[0]}' is given, but the endpoint '{where}' is not encrypted; write {scheme}://."
            )
        target.read_certificates()
    return target
