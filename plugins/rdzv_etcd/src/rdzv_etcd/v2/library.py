"""Imports python-etcd, the client library of the v2 API, on first use, and sets its clients up.

All that we do with the inner parts of python-etcd is here. It has no public way to turn its retries off, to take
renewed certificates, to drop its connections, or to set the timeout of a write.
"""

from __future__ import annotations

from importlib import import_module
from typing import Any

from rdzv_core.errors import RendezvousConnectionError

from ..gateway.cluster import Cluster
from ..gateway.errors import EtcdError

_MOST_REDIRECTS = 2  # that one request follows


def python_etcd() -> Any:
    """Return the module ``etcd`` of python-etcd.

    Raises:
        RendezvousConnectionError: It is not installed, or does not work here.
    """
    try:
        library = import_module("etcd")
        # Another distribution may have installed a module named etcd. Then this line raises.
        library.Client  # noqa: B018
    except Exception as error:  # a library of 2017 can fail in any way with newer ones
        raise RendezvousConnectionError(
            f"etcd's v2 API needs python-etcd, which cannot be imported here ({type(error).__name__}: {error}): "
            "pip install python-etcd==0.4.5, or use the backend etcd-v3, which does not need it.",
            permanent=True,
            backend="etcd-v2",
        ) from error
    return library


class ClusterClients(list[Any]):
    """The clients that we made for a cluster. They get their password and certificates from its files."""

    def __init__(self, cluster: Cluster) -> None:
        self.cluster = cluster
        self.files_version: object = None

    def load_files(self) -> object:
        """If the password or certificate files have changed, pass them to all clients. Return the files' version."""
        version = self.cluster.files_version()
        if version == self.files_version:
            return version

        try:
            context = self.cluster.ssl_context()
            password = self.cluster.read_password()
        except EtcdError as error:
            raise RendezvousConnectionError(str(error), permanent=True, backend="etcd-v2") from error

        for client in self:
            client.username = self.cluster.user
            client.password = password or None  # it is empty if there is no user
            if context is not None:  # None without TLS
                client.http.connection_pool_kw["ssl_context"] = context
                drop_connections(client)  # the open connections still use the old certificates
        self.files_version = version
        return version


def clients_of(cluster: Cluster) -> list[Any]:
    """Create one python-etcd client per member. Opens no connection.

    Raises:
        RendezvousConnectionError: python-etcd, or the file of a password or certificate, cannot be used.
    """
    etcd = python_etcd()
    from urllib3.util import Retry

    from .answers import POOLS

    clients = ClusterClients(cluster)
    for host, port in cluster.members:
        client = etcd.Client(
            host=f"[{host}]" if ":" in host else host,  # in a URL, an IPv6 address needs brackets
            port=port,
            read_timeout=cluster.share,  # the part of a call's time that one member gets
            protocol="https" if cluster.tls else "http",
        )
        client.http.pool_classes_by_scheme = POOLS  # these limit the size and the duration of an answer

        # Turn off all retries of urllib3, and only follow redirects. If it repeated a write whose answer was lost, we
        # would not learn that the first try may have been applied.
        options = client.http.connection_pool_kw
        options["retries"] = Retry(total=None, connect=0, read=0, status=0, other=0, redirect=_MOST_REDIRECTS)
        if cluster.tls:
            options["cert_reqs"] = "CERT_REQUIRED"
            # For urllib3, None means the usual check of the host name, and False means no check.
            options["assert_hostname"] = None if cluster.check_hostname else False
        clients.append(client)

    clients.load_files()
    return clients


def drop_connections(client: Any) -> None:
    """Close the idle connections of a client."""
    client.http.clear()


def set_timeout(client: Any, seconds: float) -> None:
    """Set the timeout of the client's next calls. Only its reads take one as an argument."""
    client._read_timeout = seconds
