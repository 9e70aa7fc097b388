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
        error.args = (f"{str(error).rstrip()}\n{cause} {_use(_SERVER)}",)


def on_endpoint(error: ValueError, endpoint: str) -> None:
    """For an endpoint that torch cannot parse. torch's text would show its password."""
    if backend := _backend_of(endpoint := endpoint.strip()):
        text = str(error).replace(endpoint, mask_endpoint(endpoint))
        cause = "torch's own backends take HOST:PORT, and this endpoint looks like one for rdzv-core."
        error.args = (f"{text}\n{cause} {_use(backend)}",)


def _backend_of(endpoint: str) -> str | None:
    """Return the backend for a URL or a path, even if its plugin is missing."""
    try:
        backend = find_backend(endpoint)
    except PluginError:
        return None if "://" in endpoint.removeprefix("file://") else "folder"
    if backend in registry.names():
        return backend
    core = Installation.read()
    return core.extra_for(backend) or core.extra_for(backend.partition("+")[0].removesuffix("s"))  # the "s" of TLS


def _use(backend: str) -> str:
    return f"Use --rdzv-backend={IN_PLACE_OF.get(backend, backend)}. {Installation.read().hint(backend)}".strip()
