"""The deprecated backend ``etcd``, for scripts with the names and options of torch's ``etcd`` handler.

It runs rdzv-core's protocol, not torch's, so a job cannot mix nodes of both.
"""

from __future__ import annotations

import logging
import warnings
from dataclasses import replace
from functools import partial
from typing import Any

from rdzv_core import DynamicRendezvousHandler, RendezvousInfo, RendezvousParameters, open_handler
from rdzv_core.kit.tcp_store import torch_distributed

from .creators import connect_v2
from .options import LEGACY_OPTIONS
from .v2.backend import EtcdRendezvousBackend

logger = logging.getLogger("rdzv_core.etcd")

_DEPRECATION = (
    "The rendezvous backend 'etcd' is deprecated: it needs etcd's v2 API, which etcd 3.6 has removed. "
    "Use 'etcd-v3' (--rdzv-backend=etcd-v3) with the same endpoint."
)


class EtcdRendezvousHandler(DynamicRendezvousHandler):
    """The handler of the deprecated backend; see :func:`create_rdzv_handler`."""

    def next_rendezvous(self, timeout: float | None = None) -> RendezvousInfo:
        """Join a round, as the dynamic handler does. The store is a new, empty ``EtcdStore``.

        In three cases the round keeps the store that the dynamic handler returns:

        * This handler was made by ``from_backend()``.
        * The run has a ``run_key``, which does not protect an ``EtcdStore``.
        * A member does not ask for the ``EtcdStore`` within 10 s, for example because it has died.
        """
        backend = self.backend
        # from_backend() takes the caller's own backend, and a run_key wraps ours in another one.
        if not isinstance(backend, _LegacyBackend):
            return super().next_rendezvous(timeout)

        # Import torch now. After the round has formed, the other members would have to wait for the import.
        torch_distributed()
        from .round_store import agree_on_store

        backend.tcp_store = None  # rank 0 may need the port of the last round
        info = super().next_rendezvous(timeout)
        backend.tcp_store = info.store.underlying_store

        try:
            store = agree_on_store(backend.clients, backend.stores, info)
        except BaseException:
            self.abandon()  # the caller never gets this round, so this node must not stay in it
            raise

        if store is None:
            logger.warning(
                "run '%s': this round uses rank 0's TCPStore, not an EtcdStore: a member has not asked for one.",
                self.get_run_id(),
            )
            return info

        # Change the frozen result in place: this very object keeps the node in its run, and a copy would not.
        vars(info).update(vars(replace(info, store=store)))
        return info


class _LegacyBackend(EtcdRendezvousBackend):
    """The v2 backend under its deprecated name."""

    name = "etcd"
    options = LEGACY_OPTIONS

    def __init__(self, client: Any, run_id: str, key_prefix: str | None = None) -> None:
        super().__init__(client, run_id, key_prefix)
        self.clients = client
        self.stores = self._names.stores
        """The directory in etcd for the stores of all rounds."""
        self.tcp_store: Any = None
        """Keeps the connection to rank 0 open. The result of the join would also keep a dropped node in its run."""

    def close(self) -> None:
        self.tcp_store = None
        super().close()


def create_rdzv_handler(params: RendezvousParameters) -> EtcdRendezvousHandler:
    """Create the handler of the backend ``etcd``.

    It reads the options in :data:`rdzv_etcd.LEGACY_OPTIONS` and :data:`rdzv_core.options.HANDLER_OPTIONS`.
    :func:`rdzv_core.options.option_table` lists them with their defaults.

    It accepts torch's options ``timeout``, ``last_call_timeout``, ``etcd_prefix``, ``protocol``, ``cacert``, ``cert``
    and ``key``, and all options of ``etcd-v2``.

    Raises:
        ValueError: Endpoint or options are invalid.
        RendezvousConnectionError: python-etcd is not installed or does not work.
    """
    warnings.warn(_DEPRECATION, DeprecationWarning, stacklevel=2)
    connect = partial(connect_v2, params, kind=_LegacyBackend)
    return open_handler(params, connect, options=LEGACY_OPTIONS, kind=EtcdRendezvousHandler)
