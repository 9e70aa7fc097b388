"""Sets up gcsfs."""

from __future__ import annotations

from typing import Any

import fsspec
from aiohttp import ClientTimeout

from rdzv_training.buckets.clients import jitter, stalls


def open_client(url: str) -> tuple[Any, str]:
    """Return the client, and its key for the URL."""
    jitter.spare_global_generator("gcsfs.retry", "google.api_core.retry.retry_base", "google.auth._exponential_backoff")
    options = choose_options(fsspec.config.conf.get("gs", {}) | fsspec.config.conf.get("gcs", {}))
    client, key = fsspec.core.url_to_fs(url, use_listings_cache=False, **options)
    return client, key


def choose_options(configured: dict[str, Any]) -> dict[str, Any]:
    """Return the arguments of gcsfs, given those that the user has ``configured``."""
    session = {"request_class": stalls.WatchedRequest} | configured.get("session_kwargs", {})
    own_timeout = ClientTimeout(sock_connect=stalls.STALL_SECONDS, sock_read=stalls.STALL_SECONDS)
    timeout = configured.get("requests_timeout") or session.get("timeout") or own_timeout
    return {"session_kwargs": session, "requests_timeout": timeout}
