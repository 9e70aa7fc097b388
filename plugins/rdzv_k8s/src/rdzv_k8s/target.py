"""Finds the API server, the namespace and the credentials."""

from __future__ import annotations

import logging
import re
from collections.abc import Mapping
from dataclasses import dataclass, replace
from pathlib import Path

from rdzv_core.endpoint import Endpoint, parse_endpoint
from rdzv_core.text import clean, show

from .credentials import Credentials, ServiceAccount
from .kubeconfig import find_kubeconfig

logger = logging.getLogger("rdzv_core.k8s")

_FIRST_WORKER = re.compile(r"[\w.-]+-worker-0(\.[\w.-]+)?:\d+")
"""What the controller of PyTorchJob puts into ``PET_RDZV_ENDPOINT``, whatever the backend: ``train-worker-0:23456``."""
_NAMESPACE = re.compile(r"[a-z0-9]([a-z0-9-]{0,61}[a-z0-9])?")
"""Such as ``team-7``: up to 63 lowercase letters, digits and hyphens, with no hyphen at either end."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Target:
    """An API server, and a namespace in it."""

    endpoint: Endpoint
    namespace: str
    credentials: Credentials
    prefix: str = ""
    """The start of each request's path, if the server is behind a gateway."""


def find_target(
    text: str | None, folder: str, environ: Mapping[str, str], context: str | None = None, *, as_kubectl: bool = False
) -> Target:
    """Complete what the user typed with what a pod knows, or else with the kubeconfig.

    ``text`` is the endpoint, ``folder`` has the files of a pod's service account, and ``context`` is one of the
    kubeconfig. With ``as_kubectl``, a file that ``KUBECONFIG`` names is preferred to the service account.

    Raises:
        ValueError: Something is missing or wrong.
    """
    text = clean(text or "")
    if text == environ.get("PET_RDZV_ENDPOINT") and _FIRST_WORKER.fullmatch(text):
        logger.info("PET_RDZV_ENDPOINT is not used: %s is a pod of a PyTorchJob, not an API server.", text)
        text = ""

    given_server, given_namespace = _split(text)
    server, credentials = _find_server(given_server, Path(folder), context, environ, as_kubectl)

    namespace = given_namespace or credentials.namespace()
    if namespace is None:
        raise ValueError(f"The namespace is unknown. Add it to the endpoint: {str(server).rstrip('/')}/NAMESPACE.")
    if not _NAMESPACE.fullmatch(namespace):
        raise ValueError(
            f"{show(namespace)} is not a valid namespace: use up to 63 lowercase letters, digits and hyphens."
        )

    # Read the credentials once, so that a wrong file is an error now, and not at the first request.
    credentials.token()
    credentials.tls()

    endpoint = replace(server, path=f"/{namespace}")
    return Target(endpoint=endpoint, namespace=namespace, credentials=credentials, prefix=server.path.rstrip("/"))


def _split(text: str) -> tuple[Endpoint | None, str]:
    """Return the server and the namespace that an endpoint names. Each may be missing."""
    if text in ("", "k8s://") or text.startswith("k8s:///"):
        return None, text.removeprefix("k8s://").strip("/")
    endpoint = _parse(text)
    return replace(endpoint, path=""), endpoint.path.strip("/")


def _find_server(
    given: Endpoint | None, folder: Path, context: str | None, environ: Mapping[str, str], as_kubectl: bool
) -> tuple[Endpoint, Credentials]:
    """Choose between `kubectl proxy`, the pod's service account in ``folder``, and the kubeconfig."""
    if given and given.scheme == "http":  # `kubectl proxy` adds the credentials
        return given, Credentials()

    # In a pod the service account comes first, unless the user has asked for a kubeconfig.
    server = given or _server_of_pod(environ)
    if server and folder.is_dir():
        if context:
            wants_kubeconfig = True
        else:
            wants_kubeconfig = as_kubectl and _has_explicit_kubeconfig(given, environ)
        if not wants_kubeconfig:
            return server, ServiceAccount(folder)

    config = find_kubeconfig(context, environ)
    if config is None:
        raise ValueError(_explain_missing_credentials(server, folder, context, environ))

    configured = _parse(config.server)
    if given and given.addresses != configured.addresses:  # the kubeconfig's login must not go to another server
        raise ValueError(
            f"The kubeconfig's context is for {configured.addresses[0]}, not for {given.addresses[0]}. Use the "
            "endpoint k8s:///NAMESPACE, and choose the cluster with RDZV_KUBE_CONTEXT."
        )
    return configured, config


def _explain_missing_credentials(
    server: Endpoint | None, folder: Path, context: str | None, environ: Mapping[str, str]
) -> str:
    missing = f"there is no kubeconfig in {show(environ.get('KUBECONFIG') or '~/.kube/config')}"
    if context:
        return f"Option 'kube_context' is set, but {missing}."
    if server is None:
        return f"The API server is unknown: {missing}, and KUBERNETES_SERVICE_HOST is only set in a pod."
    return (
        f"There is no service account in {show(str(folder))}, and {missing}. In a pod, set "
        "automountServiceAccountToken to true, or name the folder with the option 'service_account'."
    )


def _has_explicit_kubeconfig(given: Endpoint | None, environ: Mapping[str, str]) -> bool:
    """``KUBECONFIG`` names a file, and the endpoint names no other server than that file does."""
    if not clean(environ.get("KUBECONFIG", "")):
        return False
    config = find_kubeconfig(None, environ)
    if config is None:
        return False
    return given is None or given.addresses == _parse(config.server).addresses


def _server_of_pod(environ: Mapping[str, str]) -> Endpoint | None:
    host = clean(environ.get("KUBERNETES_SERVICE_HOST", ""))
    port = clean(environ.get("KUBERNETES_SERVICE_PORT", ""))
    if not host:
        return None
    if ":" in host:  # IPv6
        host = f"[{host}]"
    return _parse(f"k8s://{host}:{port or 443}")


def _parse(text: str) -> Endpoint:
    default_port = 80 if text.lower().startswith("http://") else 443
    endpoint = parse_endpoint(text, default_port=default_port, schemes=("k8s", "https", "http"))
    if endpoint.user is not None or endpoint.password is not None or endpoint.parameters:
        raise ValueError(f"The endpoint '{endpoint}' takes no user, password or query: k8s://HOST:PORT/NAMESPACE.")
    return replace(endpoint, scheme=endpoint.scheme or "k8s")
