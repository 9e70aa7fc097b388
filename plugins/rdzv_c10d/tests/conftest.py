from __future__ import annotations

import importlib.util

import pytest

collect_ignore_glob = [] if importlib.util.find_spec("torch") else ["test_*.py"]
"""Without torch these modules cannot be imported."""


def pytest_report_header() -> str | None:
    return "rdzv_c10d: all tests skipped, because torch is not installed" if collect_ignore_glob else None


@pytest.fixture(scope="session", autouse=True)
def _torch() -> None:
    """Import torch before the first test: it may take longer than a call's timeout."""
    import torch.distributed  # noqa: F401
