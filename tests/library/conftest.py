"""Runs that a program joins from Python, on real servers."""

from __future__ import annotations

import threading
import uuid
from collections.abc import Iterator

import pytest
from rdzv_etcd import EtcdServer
from rdzv_redis import RedisServer

from rdzv_core.kit.servers import free_port
from tests.library.runs import BACKENDS, SOON, Run


@pytest.fixture(scope="module")
def redis_endpoint() -> Iterator[str]:
    with RedisServer() as server:
        yield server.endpoint


@pytest.fixture(scope="module")
def etcd_endpoint() -> Iterator[str]:
    earlier_threads = set(threading.enumerate())
    with EtcdServer() as server:
        yield server.endpoint

    # A watch of the v2 API outlasts its handler. It now logs errors for a few seconds, which a later test must not see.
    for thread in set(threading.enumerate()) - earlier_threads:
        if thread.name == "rdzv-etcd-v2":
            thread.join(SOON)


@pytest.fixture(params=BACKENDS)
def backend(request: pytest.FixtureRequest) -> str:
    return request.param


@pytest.fixture
def run(backend: str, request: pytest.FixtureRequest) -> Iterator[Run]:
    if backend == "redis":
        endpoint = request.getfixturevalue("redis_endpoint")
    elif backend.startswith("etcd"):
        endpoint = request.getfixturevalue("etcd_endpoint")
    else:  # the first handler hosts the store
        endpoint = f"127.0.0.1:{free_port()}"

    run = Run(backend, endpoint, run_id=uuid.uuid4().hex)
    yield run
    run.end()
