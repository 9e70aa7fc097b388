from __future__ import annotations

import pytest

from tests.tiers import keep_only_first_case_in_ci


def pytest_itemcollected(item: pytest.Item) -> None:
    """Each slow case is a whole drill, on another variant of one script."""
    keep_only_first_case_in_ci(item)
