from __future__ import annotations

import pytest


@pytest.fixture(scope="session", autouse=True)
def _torch() -> None:
    """Import torch before the first test: it may take longer than a call's timeout."""
    import torch.distributed  # noqa: F401
