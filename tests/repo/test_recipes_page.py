"""The README shows the loop that is tested, and the examples leave the storage to the library."""

from __future__ import annotations

import re

from tests.docs.guides.reader import ROOT, blocks


def test_the_readme_shows_the_loop_of_the_guide():
    """``tests/docs/guides`` runs the guide's loop."""
    [in_readme], [in_guide] = blocks("README.md", "Save and resume"), blocks("docs/resumable.md", "Checkpoints")
    assert in_readme.text == re.sub(r"sampler = .*\nloader = .*\n\n", "", in_guide.text)


def test_no_example_syncs_files_or_works_around_nfs():
    """Such code belongs into the library, where a repair reaches its users."""
    examples = [*ROOT.glob("examples/**/*.py"), ROOT / "docs/tutorial.md", ROOT / "plugins/rdzv_drill/README.md"]
    assert not [path for path in examples if re.search(r"fsync|on NFS|os\.listdir", path.read_text())]
