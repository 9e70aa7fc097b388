"""The fixtures for tests of a bucket. ``RDZV_TEST_CLOUD`` chooses the scheme of its URL, and so its server.

The clients for ``gs`` and ``az`` must be on ``PYTHONPATH``, as in ``make test-clouds``.
"""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import closing

import pytest

from tests.azurite import Azurite
from tests.cloud_storage import CloudStorage
from tests.s3 import NEEDS_S3, BucketServer, Link, Minio, OwnBucket, forget_clients, isolated_server

CLOUD = os.environ.get("RDZV_TEST_CLOUD", "s3")
_ALLOW_LARGE_BODIES = pytest.mark.filterwarnings("ignore:Sending a large body directly:ResourceWarning")
"""aiohttp warns of how gcsfs and adlfs call it. Python hides that from users."""

CLOUD_MARKS = {
    "s3": NEEDS_S3,
    "gs": [pytest.mark.needs_namespaces, _ALLOW_LARGE_BODIES],
    "az": [pytest.mark.needs_namespaces, pytest.mark.needs_azurite, _ALLOW_LARGE_BODIES],
}[CLOUD]


def only_on(*clouds: str) -> pytest.MarkDecorator:
    return pytest.mark.skipif(CLOUD not in clouds, reason=f"only with RDZV_TEST_CLOUD={' or '.join(clouds)}")


@pytest.fixture(scope="module")
def bucket_server() -> Iterator[BucketServer]:
    with isolated_server({"s3": Minio, "gs": CloudStorage, "az": Azurite}[CLOUD]) as server:
        yield server


@pytest.fixture
def bucket(bucket_server: BucketServer) -> OwnBucket:
    forget_clients(CLOUD)
    return OwnBucket(bucket_server)


@pytest.fixture
def link(bucket_server: BucketServer) -> Iterator[Link]:
    with closing(Link(bucket_server)) as opened:
        yield opened
