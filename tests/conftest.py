"""What holds for all tests of the core."""

from __future__ import annotations

import pytest

pytest.register_assert_rewrite(
    "tests.jobs.launcher", "tests.jobs.queries", "tests.jobs.scenarios"
)  # before anybody imports them
