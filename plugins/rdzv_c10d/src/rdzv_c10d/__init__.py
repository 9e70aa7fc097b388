"""The backends ``c10d`` and ``static`` of rdzv-core: rendezvous over torch's own stores.

Names are imported when they are first used, because torch imports this package in every launcher, whatever its backend.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from .backend import C10dRendezvousBackend
    from .creators import create_backend, create_handler
    from .options import C10D_OPTIONS
    from .server import C10dServer
    from .static import StaticTCPRendezvous, create_static_handler

__all__ = [
    "C10D_OPTIONS",
    "C10dRendezvousBackend",
    "C10dServer",
    "StaticTCPRendezvous",
    "create_backend",
    "create_handler",
    "create_static_handler",
]

__version__ = "0.1.16"

_HOMES = {
    "C10D_OPTIONS": "options",
    "C10dRendezvousBackend": "backend",
    "C10dServer": "server",
    "StaticTCPRendezvous": "static",
    "create_backend": "creators",
    "create_handler": "creators",
    "create_static_handler": "static",
}


if not TYPE_CHECKING:  # or type checkers would accept any name

    def __getattr__(name: str) -> Any:
        from rdzv_core.kit.lazy import load

        return load(globals(), name, _HOMES)


def __dir__() -> list[str]:
    return sorted({*globals(), *__all__})
