"""Programs that follow the manual of the last release run with today's code."""

from __future__ import annotations

import sys

import pytest

from tests.compat.releases import LATEST, MARKS, run
from tests.compat.stored.samples import EXAMPLES, run_example
from tests.jobs.fork_server import ForkServer

pytestmark = MARKS


@pytest.mark.parametrize("example", EXAMPLES)
def test_an_example_of_the_last_release_trains_and_resumes(release, example, tmp_path):
    folder = tmp_path / "job"
    folder.mkdir()

    with ForkServer() as forks:
        run_example(forks, release(LATEST).sources, example, 10, folder)
        assert "Resuming after step 10" in run_example(forks, release(LATEST).sources, example, 11, folder)


@pytest.mark.parametrize("level", [1, 2])
def test_a_backend_that_the_last_release_wrote_passes_its_tests(release, level, tmp_path, monkeypatch):
    run(release(LATEST).python.with_name("rdzv"), "new-backend", "earlier", f"--level={level}", cwd=tmp_path)
    project, site = tmp_path / "rdzv-earlier", tmp_path / "site"
    run(sys.executable, "-m", "pip", "install", "--no-deps", "--no-build-isolation", "-t", site, ".", cwd=project)
    monkeypatch.setenv("PYTHONPATH", str(site))
    assert " passed" in run(sys.executable, "-m", "pytest", "-q", "-p", "no:cacheprovider", cwd=project)
