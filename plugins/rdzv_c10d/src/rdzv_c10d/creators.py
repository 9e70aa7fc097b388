"""Creates the backend ``c10d`` and its handler from the parameters of a launcher."""

from __future__ import annotations

import os
from copy import copy
from typing import Any

from rdzv_core import open_handler
from rdzv_core.api import RendezvousHandler, RendezvousParameters
from rdzv_core.backend import RendezvousBackend
from rdzv_core.endpoint import Endpoint
from rdzv_core.kit.interfaces import outer_address
from rdzv_core.kit.store_tls import StoreTLS, run_key
from rdzv_core.options import HANDLER_OPTIONS, OptionValues, read_options

from .backend import C10dRendezvousBackend
from .coordination import C10dCoordinationBackend
from .files import open_file_store
from .hosting import EndpointSource, connect
from .options import C10D_OPTIONS
from .target import target_of


def create_backend(params: RendezvousParameters) -> tuple[RendezvousBackend, Any]:
    """Create a backend from a launcher's parameters; connects to the store, or hosts it.

    Returns:
        The backend, and its ``torch.distributed.Store``: a TCPStore or a FileStore.

    Raises:
        ValueError: The endpoint or an option is wrong.
        RendezvousConnectionError: The store could not be reached within ``read_timeout``, or not be hosted here.
    """
    options = read_options(HANDLER_OPTIONS, C10D_OPTIONS, config=params.config, environ=os.environ)
    if options["store_type"] == "file":
        return _file_backend(params)
    source = _source(params, options)
    store = connect(source, options["read_timeout"])
    return _coordination(source, params, options), store


def create_handler(params: RendezvousParameters) -> RendezvousHandler:
    """Create the handler of the backend ``c10d``. It connects at its first rendezvous.

    Raises:
        ValueError: The endpoint or an option is wrong.
        RendezvousConnectionError: The file of a FileStore cannot be used.
    """
    params = copy(params)

    def open_backend(options: OptionValues) -> tuple[RendezvousBackend, Endpoint | None]:
        if options["store_type"] == "file":
            return _file_backend(params)[0], None
        source = _source(params, options)
        if source.target.opens_localhost:
            params.local_addr = params.local_addr or outer_address()
        return _coordination(source, params, options), source.target.endpoint

    return open_handler(params, open_backend, options=C10D_OPTIONS)


def _file_backend(params: RendezvousParameters) -> tuple[C10dRendezvousBackend, Any]:
    store = open_file_store(params.endpoint)
    return C10dRendezvousBackend(store, params.run_id), store


def _source(params: RendezvousParameters, options: OptionValues) -> EndpointSource:
    import torch.distributed  # noqa: F401 - takes seconds, which would count against the timeout of the first call

    common = read_options(HANDLER_OPTIONS, C10D_OPTIONS, config=params.config, environ=os.environ)
    tls = StoreTLS(run_key(common), common["store_tls"])
    return EndpointSource(
        target_of(params.endpoint, params.max_nodes, options, params.local_addr), params.run_id, tls=tls
    )


def _coordination(source: EndpointSource, params: RendezvousParameters, options: OptionValues) -> RendezvousBackend:
    call_timeout = min(options["call_timeout"], options["read_timeout"])
    return C10dCoordinationBackend(source, params.run_id, call_timeout=call_timeout)
