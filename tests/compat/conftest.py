from __future__ import annotations

import functools
from collections.abc import Callable

import pytest

from tests.compat.releases import Release, install, upgrade_core


@pytest.fixture(scope="session")
def release(tmp_path_factory: pytest.TempPathFactory) -> Callable[[str], Release]:
    """Install the release of a commit, once. ``COMMIT-plugins`` has its plugins on the core of today."""

    @functools.cache
    def release(name: str) -> Release:
        commit, folder = name.removesuffix("-plugins"), tmp_path_factory.mktemp(name)
        return install(commit, folder) if name == commit else upgrade_core(release(commit), folder)

    return release
