"""Programs that follow the manual of the last release run with today's code."""

from __future__ import annotations

import re
import sys

import pytest

from tests.compat.releases import LATEST, MARKS, run

pytestmark = [*MARKS, pytest.mark.before_release]


def test_the_programs_in_the_readmes_of_the_plugins_run(release, tmp_path):
    pages = "".join(page.read_text() for page in release(LATEST).sources.glob("plugins/*/README.md"))
    programs = re.findall(r"^```python\n(.*?)^```$", pages, flags=re.MULTILINE | re.DOTALL)
    assert len(programs) >= 3
    run(sys.executable, "-c", "".join(programs), cwd=tmp_path)


@pytest.mark.parametrize("level", [1, 2])
def test_a_backend_that_the_last_release_wrote_passes_its_tests(release, level, tmp_path, monkeypatch):
    run(release(LATEST).python.with_name("rdzv"), "new-backend", "earlier", f"--level={level}", cwd=tmp_path)
    project, site = tmp_path / "rdzv-earlier", tmp_path / "site"
    run(sys.executable, "-m", "pip", "install", "--no-deps", "--no-build-isolation", "-t", site, ".", cwd=project)
    monkeypatch.setenv("PYTHONPATH", str(site))
    assert " passed" in run(sys.executable, "-m", "pytest", "-q", "-p", "no:cacheprovider", cwd=project)
