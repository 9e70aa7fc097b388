"""The deprecated backend ``etcd``, for scripts with the names and options of torch's ``etcd`` handler.

It runs rdzv-core's protocol, not torch's, so a job cannot mix nodes of both.
"""

from __future__ import annotations

import warnings
from functools import partial

from rdzv_core import DynamicRendezvousHandler, RendezvousParameters, open_handler

from .creators import connect_v2
from .options import LEGACY_OPTIONS
from .v2.backend import EtcdRendezvousBackend

_SUCCESSOR = (
    "The rendezvous backend 'etcd' is deprecated: it needs etcd's v2 API, which etcd 3.6 has removed. "
    "Use 'etcd-v3' (--rdzv-backend=etcd-v3) with the same endpoint."
)


class EtcdRendezvousHandler(DynamicRendezvousHandler):
    """The handler of the deprecated backend; see :func:`create_rdzv_handler`."""


class _LegacyBackend(EtcdRendezvousBackend):
    """The v2 backend under its deprecated name."""

    name = "etcd"
    options = LEGACY_OPTIONS


def create_rdzv_handler(params: RendezvousParameters) -> EtcdRendezvousHandler:
    """Create the handler of the backend ``etcd``.

    It accepts torch's options ``timeout``, ``last_call_timeout``, ``etcd_prefix``, ``protocol``, ``cacert``, ``cert``
    and ``key``, and all options of ``etcd-v2``.

    Raises:
        ValueError: Endpoint or options are invalid.
        RendezvousConnectionError: python-etcd is not installed or does not work.
    """
    warnings.warn(_SUCCESSOR, DeprecationWarning, stacklevel=2)
    connect = partial(connect_v2, params, kind=_LegacyBackend)
    return open_handler(params, connect, options=LEGACY_OPTIONS, kind=EtcdRendezvousHandler)
