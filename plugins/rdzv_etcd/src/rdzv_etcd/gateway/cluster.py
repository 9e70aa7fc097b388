"""The addresses of a cluster, and the credentials for it."""

from __future__ import annotations

import ssl
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path

from rdzv_core.kit.tls import client_context
from rdzv_core.text import read_secret_file

from .errors import EtcdError

_SHORTEST_TRY = 0.3  # seconds, however many members share the time of a call


def host_and_port(address: tuple[str, int]) -> str:
    """``HOST:PORT``, with brackets around an IPv6 address."""
    host, port = address
    return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"


@dataclass(frozen=True, slots=True, kw_only=True)
class Cluster:
    """The members of one etcd cluster, and our credentials. Its text forms hide the password."""

    members: tuple[tuple[str, int], ...]
    """Host and port of each."""
    tls: bool = False
    timeout: float = 3.0
    """Seconds for one call, including retries on other members."""
    user: str | None = None
    password: str | None = field(default=None, repr=False)
    password_file: Path | None = None
    ca_cert: Path | None = None
    cert: Path | None = None
    cert_key: Path | None = None
    check_hostname: bool = True

    def __str__(self) -> str:
        where = ",".join(map(host_and_port, self.members))
        return f"https://{where}" if self.tls else where

    @property
    def share(self) -> float:
        """Seconds for one try on one member."""
        equal_share = self.timeout / len(self.members)
        return min(self.timeout, max(equal_share, _SHORTEST_TRY))

    def read_password(self) -> str:
        """Return the password, or read it from its file.

        Raises:
            EtcdError: The file cannot be read.
        """
        if self.password is not None:
            return self.password
        if self.password_file is None:
            return ""
        try:
            return read_secret_file("password_file", self.password_file)
        except ValueError as error:
            raise EtcdError(str(error), permanent=True) from error

    def ssl_context(self) -> ssl.SSLContext | None:
        """Create the TLS settings; None without TLS.

        Raises:
            EtcdError: A file of certificates or keys cannot be used.
        """
        if not self.tls:
            return None
        try:
            return client_context(
                ca=self.ca_cert, cert=self.cert, key=self.cert_key, check_hostname=self.check_hostname
            )
        except ValueError as error:
            raise EtcdError(str(error), permanent=True) from error

    def files_version(self) -> object:
        """Return a value that changes when the file of the password, a certificate or the key is renewed."""
        versions = []
        for path in (self.password_file, self.ca_cert, self.cert, self.cert_key):
            if path is None:
                continue
            with suppress(OSError):
                status = path.stat()
                versions.append((status.st_ino, status.st_size, status.st_ctime_ns))
        return versions
