from __future__ import annotations

import pytest

from tests.launcher.conftest import _no_variable_stays  # noqa: F401
from tests.training.folders.stale_mount import StaleMount


@pytest.fixture(params=["disk", "fuse"])
def any_mount(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> None:
    """Runs the test on the disk, and again on an imitated FUSE mount."""
    if request.param == "fuse":
        StaleMount(monkeypatch)
