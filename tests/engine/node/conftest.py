"""Gives each test an empty store and a clock of its own."""

from __future__ import annotations

import pytest

from tests.engine.node.sessions import SessionCluster


@pytest.fixture
def cluster() -> SessionCluster:
    return SessionCluster()
