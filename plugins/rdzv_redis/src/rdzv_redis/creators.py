"""The creator functions: from the parameters of a rendezvous to a backend, or to a handler.

They import what they need when they are called. So a program that only lists the backends does not load redis-py.
"""

from __future__ import annotations

import os
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from rdzv_core.api import RendezvousHandler, RendezvousParameters
    from rdzv_core.endpoint import Endpoint
    from rdzv_core.options import OptionValues

    from .backend import RedisRendezvousBackend
    from .target import Target

__all__ = ["create_backend", "create_handler"]


def create_backend(params: RendezvousParameters) -> tuple[RedisRendezvousBackend, None]:
    """Create the backend for these parameters. It opens no connection yet.

    It reads the options in :data:`rdzv_redis.REDIS_OPTIONS` and :data:`rdzv_core.options.HANDLER_OPTIONS`.
    :func:`rdzv_core.options.option_table` lists them with their defaults.

    Returns:
        The backend, and None for the store: each round gets a fresh TCPStore of its rank 0.

    Raises:
        ValueError: The endpoint or an option is invalid. The error message says which, and shows no password.
    """
    from rdzv_core.options import HANDLER_OPTIONS, read_options

    from .options import REDIS_OPTIONS

    values = read_options(HANDLER_OPTIONS, REDIS_OPTIONS, config=params.config, environ=os.environ)
    backend, _ = _make_backend(params, values.only(REDIS_OPTIONS))
    return backend, None


def create_handler(params: RendezvousParameters) -> RendezvousHandler:
    """Create the handler for ``--rdzv-backend=redis``. The registry calls this function.

    It reads the options in :data:`rdzv_redis.REDIS_OPTIONS` and :data:`rdzv_core.options.HANDLER_OPTIONS`.
    :func:`rdzv_core.options.option_table` lists them with their defaults.

    Raises:
        ValueError: As :func:`create_backend`.
    """
    from rdzv_core import open_handler

    from .options import REDIS_OPTIONS

    return open_handler(params, lambda values: _make_backend(params, values), options=REDIS_OPTIONS)


def _make_backend(params: RendezvousParameters, values: OptionValues) -> tuple[RedisRendezvousBackend, Endpoint]:
    from rdzv_core.endpoint import warn_of_plain_password

    from .backend import RedisRendezvousBackend
    from .target import target_with

    target = target_with(values, params.endpoint)
    targets = [target]
    if target.mode == "sentinel":  # Sentinels have their own password, and may lack TLS
        targets.append(target.sentinel_login())
    if any(_sends_plain_password(each) for each in targets):
        warn_of_plain_password(target.endpoint, "rediss")  # the warning recommends this scheme, which has TLS

    return RedisRendezvousBackend(target, params.run_id), target.endpoint


def _sends_plain_password(login: Target) -> bool:
    has_password = bool(login.password or login.password_file or login.credential_provider)
    return has_password and not login.has_tls
