"""Finds the backend of an endpoint, and opens runs there without joining them."""

from __future__ import annotations

import re
from collections.abc import Iterator
from contextlib import closing, contextmanager
from typing import Any

from rdzv_core.api import RendezvousParameters
from rdzv_core.backend import CoordinationBackend
from rdzv_core.discovery import PluginError
from rdzv_core.discovery.extras import Installation
from rdzv_core.registry import rendezvous_handler_registry as registry
from rdzv_core.text import clean
from rdzv_engine.runtime.handler import DynamicRendezvousHandler

START_OF_PATH = re.compile(r"[/~]|\.\.?(/|$)")
"""Matches the start of ``/data``, ``~/runs``, ``./runs``, ``../runs``, ``.`` and ``..``."""
FILE_SCHEME = "file"
"""The backend that declares this scheme also gets the endpoints that are paths."""
EXTRA_FOR_PATHS = "folder"
"""What we advise to install if no backend does."""
ANY_RUN = "rdzv"
"""A backend is always opened for one run. This id serves for questions about the whole store."""


@contextmanager
def open_run(
    endpoint: str | None, run: str, backend: str | None = None, *, nodes: int = 1, hosts: bool = False
) -> Iterator[DynamicRendezvousHandler]:
    """Open a handler that takes no part in the run. With ``hosts`` it may host the store, as a node would.

    ``nodes`` is the largest size of the job. The endpoint may be empty if ``backend`` names a backend that needs none.

    Raises:
        ValueError: The endpoint or the backend is missing or wrong.

    Examples:
        >>> from rdzv_core.runs import look, open_run
        >>> with open_run(".", "no-such-job") as handler:
        ...     look(handler.backend).state
        'unknown'
    """
    endpoint = clean(endpoint or "")
    given_name = clean(backend or "")
    backend = name_in_registry(given_name or _backend_of(endpoint))

    config: dict[str, Any] = {} if hosts else {"is_host": False}  # torch's option, which every backend accepts
    params = RendezvousParameters(backend, endpoint, run, min_nodes=1, max_nodes=nodes, **config)
    params.joins = False  # tells the backend's plugin that this is a tool, and no node of the job

    handler = registry.create_handler(params)
    if not isinstance(handler, DynamicRendezvousHandler):  # a plugin may have a protocol of its own
        raise PluginError(f"The backend '{backend}' does not show its runs.")

    try:
        yield handler
    finally:
        handler.backend.close()


class StoreReader:
    """Opens the runs of one store for reading. :func:`open_store` creates it."""

    def __init__(self, backend: CoordinationBackend, endpoint: str | None, backend_name: str | None) -> None:
        self.backend = backend
        """For questions about the whole store, such as which runs it has."""
        self._endpoint = endpoint
        self._backend_name = backend_name

    @contextmanager
    def open_run(self, run: str) -> Iterator[CoordinationBackend]:
        """Open a run for calls that neither write nor block.

        Args:
            run: Its id, as the backend has listed it.
        """
        if backend := self.backend.for_run(run):
            with closing(backend):
                yield backend
        else:
            with open_run(self._endpoint, run, self._backend_name) as handler:
                yield handler.backend


@contextmanager
def open_store(endpoint: str | None, backend: str | None = None) -> Iterator[StoreReader]:
    """Open a store to read many of its runs. That is much faster than a call of :func:`open_run` for each.

    Raises:
        ValueError: The endpoint or the backend is missing or wrong.

    Examples:
        >>> from rdzv_core.runs import look, open_store
        >>> with open_store(".") as store, store.open_run("no-such-job") as backend:
        ...     look(backend).state
        'unknown'
    """
    with open_run(endpoint, ANY_RUN, backend) as handler:
        yield StoreReader(handler.backend, endpoint, backend)


def name_in_registry(backend: str) -> str:
    """Return our name of a backend. In torchrun it may have the prefix ``rdzv-``, since torch uses the short name."""
    return backend if backend in registry.names() else backend.removeprefix("rdzv-")


def find_backend(endpoint: str) -> str:
    """Return the name of the backend of a URL or a path; empty if the endpoint does not tell it.

    Raises:
        ValueError: Several backends declare its scheme, or the plugin for paths is missing.
    """
    scheme, separator, _ = endpoint.partition("://")
    if not separator:  # no URL: a path, or an address such as HOST:PORT, which fits any backend
        return _backend_for_paths() if START_OF_PATH.match(endpoint) else ""

    if scheme.lower() != FILE_SCHEME:
        backend_of_scheme = registry.backend_of(scheme.lower())
        return name_in_registry(backend_of_scheme)

    # A file:// URL goes to a backend that is itself named "file", and otherwise to the backend for paths.
    if FILE_SCHEME in registry.names():
        return FILE_SCHEME
    if backend := _backend_for_paths():
        return backend

    # No backend takes the URL. Return a name all the same, so that the registry raises its usual error for it.
    return registry.backend_of(FILE_SCHEME)


def _backend_for_paths() -> str:
    """Return the installed backend that takes paths; empty if there is none, and we know of none to install."""
    backend = registry.backend_of(FILE_SCHEME)
    if backend in registry.names():
        return backend
    if hint := Installation.read().hint(EXTRA_FOR_PATHS):
        raise PluginError(f"The endpoint is a path, and the plugin for folders is not installed. {hint}")
    return ""


def _backend_of(endpoint: str) -> str:
    """Like :func:`find_backend`, but raise with advice if the endpoint does not tell the backend."""
    if backend := find_backend(endpoint):
        return backend

    installed = f"Installed backends: {', '.join(registry.names()) or 'none'}."
    if not endpoint:
        raise ValueError(f"No endpoint is set. Use --endpoint BACKEND://HOST:PORT, or RDZV_ENDPOINT. {installed}")
    raise ValueError(
        "The endpoint does not name a backend. Begin the path of a folder with ./ or /, and the address of a server "
        f"with BACKEND://. Or add --backend. {installed}"
    )
