"""The guide to resuming gives sound seeds, and the examples leave the storage to the library."""

from __future__ import annotations

import itertools
import re
from pathlib import Path

ROOT = Path(__file__).parents[2]
PAGE = (ROOT / "docs" / "resumable.md").read_text()


def test_the_page_explains_the_seed_that_its_loop_uses():
    """``tests/docs/guides`` runs the loop."""
    in_loop, in_prose = re.findall(r"torch\.manual_seed\(.*step.*2\*\*32\)", PAGE)
    assert in_loop == in_prose


def test_no_seed_of_the_page_repeats_for_another_step_rank_or_run():
    formula = re.search(r"torch\.manual_seed\((.*step.*2\*\*32)\)", PAGE)[1]
    seed = eval(f"lambda SEED, step, rank: {formula}")

    seeds = [seed(*key) for key in itertools.product(range(2), range(0, 100_000, 97), range(0, 1024, 31))]

    assert len(set(seeds)) == len(seeds)


def test_no_example_syncs_files_or_works_around_nfs():
    """Such code belongs into the library, where a repair reaches its users."""
    examples = [*ROOT.glob("examples/**/*.py"), ROOT / "docs/tutorial.md", ROOT / "plugins/rdzv_drill/README.md"]
    assert not [path for path in examples if re.search(r"fsync|on NFS|os\.listdir", path.read_text())]
