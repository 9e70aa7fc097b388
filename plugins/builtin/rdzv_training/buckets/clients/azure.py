"""Sets up adlfs."""

from __future__ import annotations

from typing import Any

import fsspec
import fsspec.asyn
from aiohttp import ClientSession, DummyCookieJar

from rdzv_training.buckets.clients import jitter, stalls
from rdzv_training.buckets.clients.limits import PARALLEL_REQUESTS


def open_client(url: str) -> tuple[Any, str]:
    """Return the client, and its key for the URL."""
    jitter.spare_global_generator("azure.core.pipeline.policies._authentication_async")  # it draws for each new token

    configured: dict[str, Any] = {}
    for scheme in ("abfs", "az", "abfss"):
        configured |= fsspec.config.conf.get(scheme, {})

    # Each request holds its part in memory, and the default of adlfs grows with the limit of open files.
    concurrency = configured.get("max_concurrency", PARALLEL_REQUESTS)
    client, key = fsspec.core.url_to_fs(url, use_listings_cache=False, max_concurrency=concurrency)

    # adlfs has no argument for a session or a transport.
    fsspec.asyn.sync(client.loop, _watch_requests, client.service_client._config.transport)
    return client, key


async def _watch_requests(transport: Any) -> None:
    """Give the transport the session that it would create, but with our requests. The transport also closes it."""
    if transport.session is None:  # fsspec returns the same client for each URL
        transport.connection_config.read_timeout = stalls.STALL_SECONDS
        transport.session = ClientSession(
            request_class=stalls.WatchedRequest, trust_env=True, cookie_jar=DummyCookieJar(), auto_decompress=False
        )
