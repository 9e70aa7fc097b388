"""The rendezvous of rdzv-core over a Redis or Valkey server.

Each name is fetched when it is first used: torch imports this package in every launcher, whatever its backend.
"""

from __future__ import annotations

import os
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from rdzv_core.api import RendezvousHandler, RendezvousParameters
    from rdzv_core.endpoint import Endpoint
    from rdzv_core.options import OptionValues

    from .backend import RedisRendezvousBackend
    from .options import REDIS_OPTIONS
    from .server import RedisServer
    from .store import RedisStore
    from .tools import runs

__all__ = [
    "REDIS_OPTIONS",
    "RedisRendezvousBackend",
    "RedisServer",
    "RedisStore",
    "create_backend",
    "create_handler",
    "runs",
]

__version__ = "0.1.16"


_HOMES = {
    "REDIS_OPTIONS": "options",
    "RedisRendezvousBackend": "backend",
    "RedisServer": "server",
    "RedisStore": "store",
    "runs": "tools",
}


if not TYPE_CHECKING:  # or type checkers would accept any name

    def __getattr__(name: str) -> Any:
        from rdzv_core.kit.lazy import load

        return load(globals(), name, _HOMES)


def __dir__() -> list[str]:
    return sorted({*globals(), *__all__})


def create_backend(params: RendezvousParameters) -> tuple[RedisRendezvousBackend, None]:
    """Make the backend that the parameters of a rendezvous ask for; opens no connection yet.

    It reads the options in :data:`rdzv_redis.REDIS_OPTIONS` and :data:`rdzv_core.options.HANDLER_OPTIONS`.
    :func:`rdzv_core.options.option_table` lists them with their defaults.

    Returns:
        The backend, and None for the store: each round gets a fresh TCPStore of its rank 0.

    Raises:
        ValueError: Endpoint or options are not understood; the sentence says which, and shows no password.
    """
    from rdzv_core.options import HANDLER_OPTIONS, read_options

    from .options import REDIS_OPTIONS

    values = read_options(HANDLER_OPTIONS, REDIS_OPTIONS, config=params.config, environ=os.environ)
    return _connect(params, values.only(REDIS_OPTIONS))[0], None


def create_handler(params: RendezvousParameters) -> RendezvousHandler:
    """Make the rendezvous handler of ``--rdzv-backend=redis``; what the registry calls.

    It reads the options in :data:`rdzv_redis.REDIS_OPTIONS` and :data:`rdzv_core.options.HANDLER_OPTIONS`.
    :func:`rdzv_core.options.option_table` lists them with their defaults.

    Raises:
        ValueError: As :func:`create_backend`.
    """
    from rdzv_core import open_handler

    from .options import REDIS_OPTIONS

    return open_handler(params, lambda values: _connect(params, values), options=REDIS_OPTIONS)


def _connect(params: RendezvousParameters, values: OptionValues) -> tuple[RedisRendezvousBackend, Endpoint]:
    from rdzv_core.endpoint import warn_of_plain_password

    from .backend import RedisRendezvousBackend
    from .connection import target_with

    target = target_with(values, params.endpoint)
    logins = (target, target.sentinel_login()) if target.mode == "sentinel" else (target,)
    if any((one.password or one.password_file or one.credential_provider) and not one.has_tls for one in logins):
        warn_of_plain_password(target.endpoint, "rediss")
    return RedisRendezvousBackend(target, params.run_id), target.endpoint
