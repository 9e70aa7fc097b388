"""Finds the API server, the namespace and the credentials."""

from __future__ import annotations

import re
import ssl
from collections.abc import Mapping
from dataclasses import dataclass, replace
from pathlib import Path

from rdzv_core.endpoint import Endpoint, parse_endpoint
from rdzv_core.kit.tls import client_context
from rdzv_core.text import clean, read_secret_file, show

_OPTION = "service_account"
_OUTSIDE = "Outside a cluster, run `kubectl proxy`, and use the endpoint http://127.0.0.1:8001/NAMESPACE."


@dataclass(frozen=True, slots=True, kw_only=True)
class Target:
    """An API server, and a namespace in it. Methods read their file at each call, because the kubelet replaces it."""

    endpoint: Endpoint
    namespace: str
    account: Path | None
    """The folder of the service account; None for plain HTTP, over which no token is sent."""

    def token(self) -> str | None:
        """Return the token, or raise ``ValueError``."""
        if self.account is None:
            return None
        token = read_secret_file(_OPTION, self.account / "token")
        if not re.fullmatch(r"[!-~]+", token):
            raise ValueError(f"The file {self.account / 'token'} is no token: it has blanks or special characters.")
        return token

    def tls(self) -> ssl.SSLContext | None:
        """Return settings that trust the cluster's authority alone, or raise ``ValueError``."""
        if self.account is None:
            return None
        return client_context(ca=self.account / "ca.crt", options=(_OPTION, _OPTION, _OPTION))

    def own_namespace(self) -> str | None:
        """Return the namespace of the service account, if it has that file."""
        if self.account is None or not (self.account / "namespace").exists():
            return None
        return read_secret_file(_OPTION, self.account / "namespace")


def find_target(text: str | None, folder: str, environ: Mapping[str, str]) -> Target:
    """Complete what the user typed with what a pod knows.

    Raises:
        ValueError: Something is missing or wrong.
    """
    endpoint = _parse(clean(text or ""), environ)
    account = None if endpoint.scheme == "http" else Path(folder)
    if account is not None and not account.is_dir():
        raise ValueError(
            f"There is no service account in {show(folder)}. In a pod, set automountServiceAccountToken to true, or "
            f"name the folder with the option '{_OPTION}'. {_OUTSIDE}"
        )
    target = Target(endpoint=endpoint, namespace="", account=account)
    namespace = endpoint.path.strip("/") or target.own_namespace()
    if namespace is None:
        raise ValueError(f"The namespace is unknown. Add it to the endpoint: {str(endpoint).rstrip('/')}/NAMESPACE.")
    if not re.fullmatch(r"[a-z0-9]([a-z0-9-]{0,61}[a-z0-9])?", namespace):
        raise ValueError(f"{show(namespace)} is no namespace: that has up to 63 small letters, digits and hyphens.")
    target.token()
    target.tls()
    return replace(target, endpoint=replace(endpoint, path=f"/{namespace}"), namespace=namespace)


def _parse(text: str, environ: Mapping[str, str]) -> Endpoint:
    if text in ("", "k8s://") or text.startswith("k8s:///"):
        host = clean(environ.get("KUBERNETES_SERVICE_HOST", ""))
        if not host:
            raise ValueError(f"The API server is unknown: KUBERNETES_SERVICE_HOST is only set in a pod. {_OUTSIDE}")
        host = f"[{host}]" if ":" in host else host
        port = clean(environ.get("KUBERNETES_SERVICE_PORT", "")) or "443"
        text = f"k8s://{host}:{port}{text.removeprefix('k8s://')}"
    default_port = 80 if text.lower().startswith("http://") else 443
    endpoint = parse_endpoint(text, default_port=default_port, schemes=("k8s", "https", "http"))
    if endpoint.user is not None or endpoint.password is not None or endpoint.parameters:
        raise ValueError(f"The endpoint '{endpoint}' takes no user, password or query: k8s://HOST:PORT/NAMESPACE.")
    return replace(endpoint, scheme=endpoint.scheme or "k8s")
