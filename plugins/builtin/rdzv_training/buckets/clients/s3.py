"""Sets up s3fs."""

from __future__ import annotations

import os
import socket
from typing import Any

import fsspec
from aiobotocore.httpsession import AIOHTTPSession

from rdzv_training.buckets.clients import jitter, stalls
from rdzv_training.buckets.clients.limits import PARALLEL_REQUESTS


def open_client(url: str) -> tuple[Any, str]:
    """Return the client, and its key for the URL."""
    jitter.spare_global_generator("botocore.retryhandler")
    options = choose_options(fsspec.config.conf.get("s3", {}))
    client, key = fsspec.core.url_to_fs(url, use_listings_cache=False, **options)
    return client, key


def choose_options(configured: dict[str, Any]) -> dict[str, Any]:
    """Return the arguments of s3fs, given those that the user has ``configured``."""
    botocore: dict[str, Any] = {
        "max_pool_connections": 3 * PARALLEL_REQUESTS,  # no claim's beat waits for an upload
        "http_session_cls": _WatchedSession,
    }

    # By default, botocore gives up within seconds, and an outage would use up --max-restarts. Only its mode "legacy"
    # will do: in the others, the parts of one large file use up a shared quota of retries.
    has_chosen_retries = "AWS_MAX_ATTEMPTS" in os.environ or "AWS_RETRY_MODE" in os.environ
    if not has_chosen_retries:
        botocore["retries"] = {"mode": "legacy", "max_attempts": 9}

    return {
        "max_concurrency": configured.get("max_concurrency", PARALLEL_REQUESTS),
        "config_kwargs": botocore | configured.get("config_kwargs", {}),
    }


class _WatchedSession(AIOHTTPSession):  # type: ignore[misc]
    def __init__(self, *arguments: Any, connector_args: dict[str, Any] | None = None, **options: Any) -> None:
        # aiobotocore 2.21 rejects a socket_factory in its configuration, but passes it on from here.
        connector_args = {"socket_factory": _open_watched_socket} | (connector_args or {})
        super().__init__(*arguments, connector_args=connector_args, **options)

    async def send(self, request: Any) -> Any:
        request.headers.pop("Expect", None)  # aiohttp would wait for "100 Continue" without a limit
        return await super().send(request)


def _open_watched_socket(address: Any) -> socket.socket:
    family, kind, protocol, *_ = address
    opened = socket.socket(family, kind, protocol)
    stalls.watch(opened)
    return opened
