"""The pytest plugin. pytest loads it in every session where rdzv-core is installed.

With this plugin, failing laws show the values that they compared, and ``-m rdzv_register`` or ``-m rdzv_coordination``
selects laws.
"""

from __future__ import annotations

import pytest

_LAWS = {
    "rdzv_testing.register_laws": "rdzv_register",
    "rdzv_testing.coordination_laws": "rdzv_coordination",
}
"""The marker for the tests of each module or package."""

pytest.register_assert_rewrite("rdzv_testing.suite", *_LAWS)


def pytest_configure(config: pytest.Config) -> None:
    """Register the markers."""
    for module, marker in _LAWS.items():
        config.addinivalue_line("markers", f"{marker}: a conformance test from {module}")


def pytest_itemcollected(item: pytest.Item) -> None:
    """Mark each law with its level."""
    function = getattr(item, "function", None)  # not each item is a function: a doctest has none
    module = getattr(function, "__module__", None) or ""
    for laws, marker in _LAWS.items():
        if module.startswith(laws):
            item.add_marker(marker)
