from __future__ import annotations

from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest

from tests.chaos.network import Network
from tests.chaos.stores import STORES, Store
from tests.jobs.conftest import end, fork_server, make_job  # noqa: F401 - fixtures


@pytest.fixture
def store(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[Store]:
    """The store whose name is the test's indirect parameter."""
    with Network(tmp_path) as network, ExitStack() as ends:
        store = STORES[request.param](network, tmp_path, ends)
        store.start()
        store.wait_until_healthy()
        yield store
