from __future__ import annotations

from collections.abc import Iterator

import pytest

from tests.engine.runtime.handlers import HandlerCluster


@pytest.fixture
def cluster() -> Iterator[HandlerCluster]:
    cluster = HandlerCluster()
    yield cluster
    cluster.end()
