"""A plugin of pytest that runs each chosen test several times in one process. `make steady TESTS=...` loads it.

Each run gets new fixtures, except those that a whole file or session shares, such as most servers.
"""

from __future__ import annotations

from collections.abc import Generator

import pytest


def pytest_addoption(parser: pytest.Parser) -> None:
    """Add ``--runs``."""
    parser.addoption("--runs", type=int, default=1, help="how often each chosen test runs")


@pytest.hookimpl(wrapper=True)
def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> Generator[None]:
    """Add copies of the chosen tests. A parameter would change their ids, so ``test_name[v2]`` would select nothing."""
    yield  # the other plugins choose the tests first

    runs = {item.nodeid: [item] for item in items}
    parents = {item.parent for item in items if isinstance(item.parent, pytest.Collector)}
    for parent in parents:
        for _ in range(config.option.runs - 1):
            # If the same item ran twice in a row, pytest would keep its fixtures. So collect a new one.
            for copy in parent.collect():
                if isinstance(copy, pytest.Item) and copy.nodeid in runs:
                    copy.own_markers = runs[copy.nodeid][0].own_markers  # other plugins may have added some
                    runs[copy.nodeid].append(copy)

    items[:] = [item for copies in runs.values() for item in copies]
