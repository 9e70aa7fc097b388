"""Adds a last line to an error of torch's own rendezvous, if one of our backends would work. Its class stays."""

from __future__ import annotations

import traceback

from rdzv_core.discovery import PluginError
from rdzv_core.discovery.extras import Installation
from rdzv_core.discovery.offers import IN_PLACE_OF
from rdzv_core.endpoint import mask_endpoint
from rdzv_core.registry import rendezvous_handler_registry as registry
from rdzv_engine.for_launcher import find_backend

_SERVER = "etcd"  # names of torch


def on_failure(error: Exception, backend: str) -> None:
    """For a failure to create one of torch's backends for the v2 API. Their client has no class for a missing API."""
    if "404 page not found" in "".join(traceback.format_exception(error)):
        cause = f"torch's backend '{backend}' needs the v2 API, which this server does not offer."
        error.args = (f"{str(error).rstrip()}\n{cause} {_recommend(_SERVER)}",)


def on_endpoint(error: ValueError, endpoint: str) -> None:
    """For an endpoint that torch cannot parse. torch's text would show its password."""
    endpoint = endpoint.strip()
    text = str(error).replace(endpoint, mask_endpoint(endpoint))
    error.args = (text,)

    backend = _backend_of(endpoint)
    if not backend:
        return

    cause = "torch's own backends take HOST:PORT, and this endpoint looks like one for rdzv-core."
    error.args = (f"{text}\n{cause} {_recommend(backend)}",)


def _backend_of(endpoint: str) -> str | None:
    """Return the backend for a URL or a path, even if its plugin is missing; None if the endpoint does not tell."""
    try:
        backend = find_backend(endpoint)
    except PluginError:
        # For a URL, this means that several backends take its scheme, so we cannot name one. For a path, it means that
        # the plugin "folder" is missing. A file:// URL counts as a path.
        is_url = "://" in endpoint.removeprefix("file://")
        return None if is_url else "folder"
    if backend in registry.names():
        return backend

    # No installed backend has this scheme, so look for a plugin that could be installed: its "extra" of pip has the
    # backend's name. The scheme may be that name followed by "+VARIANT", or by the "s" of TLS.
    installation = Installation.read()
    without_variant = backend.partition("+")[0]
    plain_name = without_variant.removesuffix("s")
    return installation.extra_for(backend) or installation.extra_for(plain_name)


def _recommend(backend: str) -> str:
    """Say how to use this backend, and how to install it if it is missing."""
    name = IN_PLACE_OF.get(backend, backend)  # torch reserves some names
    return f"Use --rdzv-backend={name}. {Installation.read().hint(backend)}".strip()
