"""The recipes on real NFS, whose clients remember that a checkpoint did not exist."""

from __future__ import annotations

from pathlib import Path

import pytest

from plugins.rdzv_folder.tests.nfs import run_python

pytestmark = [
    pytest.mark.needs_nfs,
    pytest.mark.needs_torch,
    pytest.mark.needs_trainers,
    pytest.mark.exhaustive,
    pytest.mark.timeout(1800),
]

RECIPES = Path(__file__).parents[2] / "examples" / "recipes"


@pytest.mark.parametrize("recipe", sorted(RECIPES.glob("*.py")), ids=lambda path: path.stem)
def test_all_ranks_of_a_recipe_find_the_checkpoint_of_the_last_minute(recipe):
    """Each recipe exits with an error if a rank misses the checkpoint from which rank 0 resumes."""
    assert run_python("-m", "tests.docs.resume_on_nfs", str(recipe), memory="3G") == 0
