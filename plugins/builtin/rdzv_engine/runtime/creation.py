"""Creates a handler from the parameters that a launcher has collected."""

from __future__ import annotations

import logging
import os
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from typing import Any, TypeVar

from rdzv_core.api import (
    RendezvousParameters,
)
from rdzv_core.backend import RendezvousBackend
from rdzv_core.discovery.extras import name_release
from rdzv_core.endpoint import Endpoint
from rdzv_core.options import (
    HANDLER_OPTIONS,
    Option,
    OptionValues,
    describe,
    doubts,
    read_options,
)
from rdzv_engine.runtime import slurm
from rdzv_engine.runtime.handler import DynamicRendezvousHandler

__all__ = ["DynamicRendezvousHandler", "create_handler", "open_handler"]

logger = logging.getLogger("rdzv_core.dynamic")

Handler = TypeVar("Handler", bound=DynamicRendezvousHandler)


def open_handler(
    params: RendezvousParameters,
    connect: Callable[[OptionValues], tuple[RendezvousBackend, Endpoint | None]],
    *,
    options: Sequence[Option] = (),
    store: Any = None,
    kind: type[Handler] = DynamicRendezvousHandler,  # type: ignore[assignment]
    defaults: Mapping[str, Any] | None = None,
    node_id: str | None = None,
    location: str = "",
) -> Handler:
    """Make the handler of a backend from the parameters that a launcher collected. Every plugin's creator calls it.

    It reads the options in :data:`rdzv_core.options.HANDLER_OPTIONS`. :func:`rdzv_core.options.option_table` lists them
    with their defaults.

    Args:
        params: Run, numbers of nodes, local address, and options.
        connect: Gets the values of the backend's options. Returns the backend, and the endpoint of its store, by which
            this node finds its own address; None if the store has no address.
        options: The backend's options, besides those of every handler. They win if a name is in both.
        store: See :meth:`DynamicRendezvousHandler.from_backend`.
        kind: The class of the handler.
        defaults: Values for options of the handler that the user has not set, such as ``rank_hint``.
        node_id: The id of this node: 1 to 64 ASCII letters, digits, ``.``, ``_`` or ``-``. It must be new for each
            handler. None for a random one.
        location: Where a store without an address is, such as a path, for the first line of the log. It has no secret.

    Raises:
        OptionError: An option is unknown, or its value is wrong; names all of them.
        ValueError: A number is out of range, or ``node_id`` is not valid.
    """
    known = dict(defaults or {})
    if slurm.numbers_all_nodes(os.environ, params.run_id, params.max_nodes):
        known.setdefault("placement", "hint")
    common = [
        replace(option, default=known[option.name]) if option.name in known else option for option in HANDLER_OPTIONS
    ]
    values = read_options(common, options, config=params.config, environ=os.environ)
    backend, endpoint = connect(values.only(options))
    place = endpoint or location
    about = f"run '{params.run_id}', backend '{backend.name}'{f' at {place}' if place else ''}"
    if params.joins and logger.isEnabledFor(logging.INFO):  # the version is read from a file
        logger.info("%s: %s, %s.", name_release(), about, describe(values))
    of_joining = (*doubts(values), *_doubts_on_reach(params, endpoint)) if params.joins else ()
    for doubt in (*values.warnings, *of_joining):
        logger.warning("run '%s': %s", params.run_id, doubt)
    return kind.with_options(
        values.only([option for option in values.options if option not in options]),
        backend,
        params.run_id,
        params.min_nodes,
        params.max_nodes,
        params.local_addr,
        store=store,
        endpoint=endpoint,
        node_id=node_id,
    )


def create_handler(
    store: Any,
    backend: RendezvousBackend,
    params: RendezvousParameters,
    *,
    backend_options: Sequence[Option] | None = None,
    endpoint: Endpoint | None = None,
    kind: type[DynamicRendezvousHandler] = DynamicRendezvousHandler,
) -> DynamicRendezvousHandler:
    """Make a handler over an existing backend, as torch's function of this name does.

    It reads the options in :data:`rdzv_core.options.HANDLER_OPTIONS`. :func:`rdzv_core.options.option_table` lists them
    with their defaults.

    ``backend_options`` replaces the ``options`` of the backend's class; see :func:`open_handler`.
    """
    options = getattr(backend, "options", ()) if backend_options is None else backend_options
    return open_handler(params, lambda _: (backend, endpoint), options=options, store=store, kind=kind)


def _doubts_on_reach(params: RendezvousParameters, endpoint: Endpoint | None) -> list[str]:
    """Warn if the endpoint is a loopback address, which nodes on other machines cannot reach."""
    if params.max_nodes == 1 or params.local_addr or endpoint is None or not endpoint.is_loopback:
        return []
    return [
        f"the endpoint '{endpoint}' is on this machine, so nodes on other machines cannot find this node. For a job "
        "on several machines, use an endpoint that all nodes can reach. If the endpoint is a tunnel, set "
        "--local-addr."
    ]
