"""Moves single cases of a parametrized test out of CI. CONTRIBUTING.md says what belongs in each tier."""

from __future__ import annotations

import pytest


def before_release(*values: object, id: str | None = None) -> object:
    """Return a case that only `make test-release` runs."""
    return pytest.param(*values, id=id, marks=pytest.mark.before_release)
