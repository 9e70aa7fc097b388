"""The guide to resuming shows the recipes as they are."""

from __future__ import annotations

import re
from pathlib import Path

ROOT = Path(__file__).parents[2]
PAGE = (ROOT / "docs" / "resumable.md").read_text()


def test_each_fragment_is_a_part_of_the_recipe_that_was_named_before_it():
    """Loops whose body is ``...`` are from no recipe. ``tests/docs/guides`` runs them."""
    fragments = [found for found in re.finditer(r"```python\n(.*?)```", PAGE, re.DOTALL) if " ...\n" not in found[1]]
    assert fragments
    for fragment in fragments:
        recipe = re.findall(r"examples/recipes/\w+\.py", PAGE[: fragment.start()])[-1]
        assert fragment[1] in (ROOT / recipe).read_text(), f"docs/resumable.md differs from {recipe}"
