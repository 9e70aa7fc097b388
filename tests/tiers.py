"""Moves cases of a parametrized test out of CI. tests/README.md says what belongs in each tier."""

from __future__ import annotations

import pytest

LATER_TIERS = frozenset({"before_release", "exhaustive", "chaos"})
TESTS_WITH_A_CASE_IN_CI = pytest.StashKey[set[str]]()


def before_release(*values: object) -> object:
    """Return a case that only `make test-release` runs."""
    return pytest.param(*values, marks=pytest.mark.before_release)


def exhaustive(*values: object) -> object:
    """Return a case for `make test-exhaustive`."""
    return pytest.param(*values, marks=pytest.mark.exhaustive)


def selected_values(request: pytest.FixtureRequest, parameter: str) -> set[object]:
    """Return the values of a parameter in the selected tests of this file, so that a fixture can skip the others."""
    tests = [item for item in request.session.items if item.path == request.path and hasattr(item, "callspec")]
    return {test.callspec.params[parameter] for test in tests if parameter in test.callspec.params}


def keep_only_first_case_in_ci(item: pytest.Item) -> None:
    """Give a slow case to `make test-release` if CI already has a slow case of the same test.

    Call this from ``pytest_itemcollected``, which gets the cases before they are selected and shuffled.
    """
    marks = {mark.name for mark in item.iter_markers()}
    if "slow" not in marks or marks & LATER_TIERS:
        return

    test = item.nodeid.partition("[")[0]
    seen = item.config.stash.setdefault(TESTS_WITH_A_CASE_IN_CI, set())
    if test in seen:
        item.add_marker(pytest.mark.before_release)
    seen.add(test)
