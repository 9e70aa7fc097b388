"""Moves single cases of a parametrized test out of CI. tests/README.md says what belongs in each tier."""

from __future__ import annotations

import pytest


def before_release(*values: object) -> object:
    """Return a case that only `make test-release` runs."""
    return pytest.param(*values, marks=pytest.mark.before_release)


def exhaustive(*values: object) -> object:
    """Return a case for `make test-exhaustive`."""
    return pytest.param(*values, marks=pytest.mark.exhaustive)
