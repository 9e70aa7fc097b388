"""Reads an endpoint and options, and returns the cluster that they describe."""

from __future__ import annotations

import os
import re
import stat
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from rdzv_core.endpoint import Endpoint, mask_endpoint, parse_endpoint
from rdzv_core.options import Option, OptionValues, read_options
from rdzv_core.text import show

from .gateway import Cluster, EtcdError
from .options import ETCD_OPTIONS, LONGEST_CALL

_SCHEMES = ("http", "https", "etcd", "etcd-v2", "etcd-v3")
_DEFAULT_PORT = 2379
_FILE_OPTIONS = ("password_file", "ca_cert", "ssl_cert", "ssl_cert_key")
_TLS_OPTIONS = ("ca_cert", "ssl_cert", "ssl_cert_key")
_PREFIX = re.compile(r"/?[A-Za-z0-9_.:-]+(?:/[A-Za-z0-9_.:-]+)*/?")  # such as "rdzv" or "/team/jobs/"


@dataclass(frozen=True, slots=True, kw_only=True)
class Target:
    """A cluster, our credentials, and the prefix of our keys. Its text forms hide the password."""

    endpoint: Endpoint
    cluster: Cluster
    key_prefix: str = "rdzv"

    def __str__(self) -> str:
        return str(self.cluster)


def target_of(
    endpoint: str | None,
    options: Mapping[str, Any],
    environ: Mapping[str, str],
    declared: Sequence[Option] = ETCD_OPTIONS,
) -> Target:
    """Parse an endpoint with options as a user writes them; see :func:`target_with`."""
    return target_with(read_options(declared, config=options, environ=environ), endpoint)


def target_with(values: OptionValues, endpoint: str | None) -> Target:
    """Parse an endpoint, and check the files that the options name. Opens no connection.

    Args:
        values: The values of the options.
        endpoint: ``HOST:PORT``, several with commas between them, or a URL: ``http://USER:PASSWORD@HOST:PORT``,
            ``https://HOST:PORT,HOST:PORT?ca_cert=FILE``. Empty: ``localhost:2379``.

    Raises:
        ValueError: Endpoint, an option or a file is invalid. The message shows no password.
    """
    parsed = parse_endpoint(endpoint, default_port=_DEFAULT_PORT, schemes=_SCHEMES, allow_list=True, allow_empty=True)
    if parsed.path not in ("", "/"):
        raise ValueError(
            f"The rendezvous endpoint {mask_endpoint(endpoint or '')!r} has a path, which etcd does not use. Set a "
            "prefix for keys with the option key_prefix. A password needs @HOST after it."
        )
    values = values.with_query(parsed.query, parsed)  # the URL may set options too, as in ?ca_cert=FILE

    cluster = _build_cluster(parsed, values)
    prefix = str(values["key_prefix"])
    if not _PREFIX.fullmatch(prefix):
        raise ValueError(
            f"Option 'key_prefix': {prefix!r} is not usable: letters, digits and _ . : - only, with single slashes "
            "between them."
        )

    # Read the password and certificate files now, so that a bad one is reported here, and not at the first call.
    try:
        cluster.read_password()
        cluster.ssl_context()
    except EtcdError as error:
        raise ValueError(str(error)) from None
    return Target(endpoint=parsed, cluster=cluster, key_prefix=prefix.rstrip("/"))


def _build_cluster(endpoint: Endpoint, values: OptionValues) -> Cluster:
    """Return the members and the credentials. Raise ``ValueError`` if the options contradict each other."""
    files = {name: _check_file(name, values[name]) for name in _FILE_OPTIONS if values[name]}

    tls = _is_encrypted(endpoint, values["protocol"])
    tls_options = [name for name in _TLS_OPTIONS if name in files]
    if tls_options and not tls:
        raise ValueError(
            f"Option '{tls_options[0]}' is given, but the endpoint '{endpoint}' is not encrypted; write "
            "https://HOST:PORT, or give protocol=https."
        )

    user = endpoint.user or values["etcd_username"]
    password = endpoint.password or values["etcd_password"]
    has_password = password is not None or "password_file" in files
    if user is None and has_password:
        raise ValueError("A password for etcd is given, but no user; set etcd_username or RDZV_ETCD_USERNAME.")
    if user is not None and not has_password:
        raise ValueError(f"The etcd user '{user}' is given without a password; set RDZV_ETCD_PASSWORD.")

    return Cluster(
        members=tuple((address.host, address.port) for address in endpoint.addresses),
        tls=tls,
        timeout=min(values["read_timeout"], LONGEST_CALL),  # our calls must end before etcd itself gives up on them
        user=user,
        password=password,
        password_file=files.get("password_file"),
        ca_cert=files.get("ca_cert"),
        cert=files.get("ssl_cert"),
        cert_key=files.get("ssl_cert_key"),
        check_hostname=values["ssl_check_hostname"],
    )


def _check_file(option: str, name: str) -> Path:
    """Return the path that an option names. It must be a regular file, since it is read again later."""
    # If the user has pasted a certificate or a private key, stop here: the errors below would print it.
    if "-----BEGIN" in name:
        raise ValueError(f"Option '{option}' takes the path of a file, not its content.")

    path = Path(os.path.expanduser(name))
    try:
        mode = path.stat().st_mode
    except FileNotFoundError:
        raise ValueError(f"Option '{option}': there is no file {show(name)} on this node.") from None
    except OSError as error:
        raise ValueError(f"Option '{option}': cannot read {show(name)} ({error.strerror}).") from None
    if not stat.S_ISREG(mode):
        raise ValueError(f"Option '{option}': {show(name)} is a folder, a pipe or a device. Name a regular file.")
    return path


def _is_encrypted(endpoint: Endpoint, protocol: str | None) -> bool:
    scheme = endpoint.scheme
    if scheme not in ("http", "https"):  # no scheme, or the name of a backend
        return protocol == "https"

    if protocol and protocol != scheme:
        raise ValueError(
            f"The endpoint '{endpoint}' says {scheme} and the option 'protocol' says {protocol}; leave one out."
        )
    return scheme == "https"
