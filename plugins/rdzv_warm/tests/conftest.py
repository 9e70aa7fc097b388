from __future__ import annotations

import pytest

from tests.tiers import keep_only_first_case_in_ci


def pytest_itemcollected(item: pytest.Item) -> None:
    """Each slow case starts a standby of its own, and most tests have a long table of cases."""
    keep_only_first_case_in_ci(item)
