"""Marks for what does not work with an older or a newer torch. `make test-torch` meets them."""

from __future__ import annotations

from importlib.metadata import PackageNotFoundError, version

import pytest
from packaging.version import Version


def is_torch_before(release: str) -> bool:
    try:
        return Version(version("torch")) < Version(release)
    except PackageNotFoundError:
        return False


NEEDS_STORE_WITHOUT_LIBUV = pytest.mark.skipif(not is_torch_before("2.16"), reason="this torch always uses libuv")
