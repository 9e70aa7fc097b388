"""The rendezvous of rdzv-core over etcd: its v3 API, and for old servers its v2 API.

Each name is fetched when it is first used: torch imports this package in every launcher, whatever its backend.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from .backend import EtcdV3RendezvousBackend
    from .creators import create_backend, create_handler, create_v2_handler
    from .legacy import EtcdRendezvousHandler, create_rdzv_handler
    from .options import ETCD_OPTIONS, LEGACY_OPTIONS, V2_OPTIONS
    from .server import EtcdServer
    from .store import EtcdStore
    from .v2.backend import EtcdRendezvousBackend

__all__ = [
    "ETCD_OPTIONS",
    "LEGACY_OPTIONS",
    "V2_OPTIONS",
    "EtcdRendezvousBackend",
    "EtcdRendezvousHandler",
    "EtcdServer",
    "EtcdStore",
    "EtcdV3RendezvousBackend",
    "create_backend",
    "create_handler",
    "create_rdzv_handler",
    "create_v2_handler",
]

__version__ = "0.1.16"


_HOMES = {
    "ETCD_OPTIONS": "options",
    "LEGACY_OPTIONS": "options",
    "STORE_PREFIX": "creators",
    "V2_OPTIONS": "options",
    "EtcdRendezvousBackend": "v2.backend",
    "EtcdRendezvousHandler": "legacy",
    "EtcdServer": "server",
    "EtcdStore": "store",
    "EtcdV3RendezvousBackend": "backend",
    "create_rdzv_handler": "legacy",
    "create_backend": "creators",
    "create_handler": "creators",
    "create_v2_handler": "creators",
}


if not TYPE_CHECKING:  # or type checkers would accept any name

    def __getattr__(name: str) -> Any:
        from rdzv_core.kit.lazy import load

        return load(globals(), name, _HOMES)


def __dir__() -> list[str]:
    return sorted({*globals(), *__all__})
