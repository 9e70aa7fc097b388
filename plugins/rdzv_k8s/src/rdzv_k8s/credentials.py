"""How a client and the API server prove to each other who they are."""

from __future__ import annotations

import re
import ssl
from pathlib import Path

from rdzv_core.kit.tls import client_context
from rdzv_core.text import read_secret_file

_OPTION = "service_account"


class Credentials:
    """No credentials, as for `kubectl proxy`. The methods of subclasses raise ``ValueError`` if a file is wrong."""

    account = "The account"
    """What an error calls the user."""
    authority = "the cluster's authority"
    """What an error calls the certificate authority."""
    server_name: str | None = None
    """The name in the server's certificate, if that is not its host."""

    def token(self) -> str | None:
        """Return the bearer token."""
        return None

    def tls(self) -> ssl.SSLContext | None:
        """Return the settings for a new connection; None for plain HTTP."""
        return None

    def namespace(self) -> str | None:
        """Return the namespace for an endpoint that names none."""
        return None

    def forget(self) -> None:
        """Drop what is cached, because the server has refused it."""


class ServiceAccount(Credentials):
    """The files of a pod. Each call reads its file, because the kubelet replaces it."""

    account = "The pod's serviceAccountName"
    authority = "the service account's ca.crt"

    def __init__(self, folder: Path) -> None:
        self._folder = folder

    def token(self) -> str:
        """Return the pod's token."""
        path = self._folder / "token"
        return check_token(read_secret_file(_OPTION, path), f"The file {path}")

    def tls(self) -> ssl.SSLContext:
        """Trust the cluster's authority alone."""
        return client_context(ca=self._folder / "ca.crt", options=(_OPTION, _OPTION, _OPTION))

    def namespace(self) -> str | None:
        """Return the pod's namespace, if the folder has that file."""
        path = self._folder / "namespace"
        return read_secret_file(_OPTION, path) if path.exists() else None


def check_token(token: str, source: str) -> str:
    """Return a token that fits into a header, or raise ``ValueError``."""
    if not re.fullmatch(r"[!-~]+", token):  # printable ASCII without the space
        raise ValueError(f"{source} has no valid token: it contains spaces or special characters.")
    return token
