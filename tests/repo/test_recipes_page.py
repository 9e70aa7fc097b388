"""The guide to resuming shows the recipes as they are."""

from __future__ import annotations

import re
from pathlib import Path

ROOT = Path(__file__).parents[2]
PAGE = (ROOT / "docs" / "resumable.md").read_text()


def test_each_fragment_is_a_part_of_the_recipe_that_was_named_before_it():
    """Loops whose body is ``...`` or ``train(step)`` are from no recipe. ``tests/docs/guides`` runs them."""
    blocks = re.finditer(r"```python\n(.*?)```", PAGE, re.DOTALL)
    fragments = [block for block in blocks if " ...\n" not in block[1] and " train(step)\n" not in block[1]]
    assert fragments
    for fragment in fragments:
        recipe = re.findall(r"examples/recipes/\w+\.py", PAGE[: fragment.start()])[-1]
        assert fragment[1] in (ROOT / recipe).read_text(), f"docs/resumable.md differs from {recipe}"


def test_no_example_syncs_files_or_works_around_nfs():
    """Such code belongs into the library, where a repair reaches its users."""
    examples = [*ROOT.glob("examples/**/*.py"), ROOT / "docs/tutorial.md", ROOT / "plugins/rdzv_drill/README.md"]
    assert not [path for path in examples if re.search(r"fsync|on NFS|os\.listdir", path.read_text())]
