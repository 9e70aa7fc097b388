"""Creates backends and handlers from the parameters of a launcher."""

from __future__ import annotations

import os
from functools import partial
from typing import TYPE_CHECKING

from rdzv_core import open_handler
from rdzv_core.api import RendezvousHandler, RendezvousParameters
from rdzv_core.endpoint import Endpoint, warn_of_plain_password
from rdzv_core.options import HANDLER_OPTIONS, OptionValues, read_options

from .backend import EtcdV3RendezvousBackend
from .options import ETCD_OPTIONS, V2_OPTIONS
from .target import Target, target_with
from .v2.backend import EtcdRendezvousBackend
from .v2.library import clients_of

if TYPE_CHECKING:
    from .store import EtcdStore

STORE_PREFIX = "/torch/elastic/store"
"""Where :func:`create_backend` puts the keys of its store; torch's place for them."""


def create_handler(params: RendezvousParameters) -> RendezvousHandler:
    """Make the rendezvous handler of ``--rdzv-backend=etcd-v3``; what the registry calls.

    It reads the options in :data:`rdzv_etcd.ETCD_OPTIONS` and :data:`rdzv_core.options.HANDLER_OPTIONS`.
    :func:`rdzv_core.options.option_table` lists them with their defaults.

    Raises:
        ValueError: Endpoint or options are invalid. The message shows no password.
    """

    def connect(values: OptionValues) -> tuple[EtcdV3RendezvousBackend, Endpoint]:
        target = _parse_target(params, values)
        return EtcdV3RendezvousBackend(target, params.run_id), target.endpoint

    return open_handler(params, connect, options=ETCD_OPTIONS)


def create_v2_handler(params: RendezvousParameters) -> RendezvousHandler:
    """Make the rendezvous handler of the backend ``etcd-v2``; under torchrun it is called ``rdzv-etcd-v2``.

    It reads the options in :data:`rdzv_etcd.V2_OPTIONS` and :data:`rdzv_core.options.HANDLER_OPTIONS`.
    :func:`rdzv_core.options.option_table` lists them with their defaults.

    Raises:
        ValueError: Endpoint or options are invalid. The message shows no password.
        RendezvousConnectionError: python-etcd is not installed or does not work.
    """
    return open_handler(params, partial(connect_v2, params), options=V2_OPTIONS)


def create_backend(params: RendezvousParameters) -> tuple[EtcdRendezvousBackend, EtcdStore]:
    """Make the v2 backend and a store beside it, as torch's function of this name does; opens no connection yet.

    It reads the options in :data:`rdzv_etcd.V2_OPTIONS` and :data:`rdzv_core.options.HANDLER_OPTIONS`.
    :func:`rdzv_core.options.option_table` lists them with their defaults.

    Raises:
        ValueError: Endpoint or options are invalid. The message shows no password.
        RendezvousConnectionError: python-etcd is not installed or does not work.
    """
    from .store import EtcdStore  # imports torch

    all_values = read_options(HANDLER_OPTIONS, V2_OPTIONS, config=params.config, environ=os.environ)
    values = all_values.only(V2_OPTIONS)

    store_clients = clients_of(target_with(values, params.endpoint).cluster)
    backend, _ = connect_v2(params, values)
    return backend, EtcdStore(store_clients, STORE_PREFIX)


def _parse_target(params: RendezvousParameters, values: OptionValues) -> Target:
    """Parse the endpoint, and warn if a password would be sent without TLS."""
    target = target_with(values, params.endpoint)
    if target.cluster.user is not None and not target.cluster.tls:
        warn_of_plain_password(target.endpoint, "https")
    return target


def connect_v2(
    params: RendezvousParameters, values: OptionValues, kind: type[EtcdRendezvousBackend] = EtcdRendezvousBackend
) -> tuple[EtcdRendezvousBackend, Endpoint]:
    """Create a v2 backend for ``open_handler``."""
    target = _parse_target(params, values)
    return kind(clients_of(target.cluster), params.run_id, target.key_prefix), target.endpoint
