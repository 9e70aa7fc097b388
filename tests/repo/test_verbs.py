"""What ``make`` offers, and what a release waits for."""

from __future__ import annotations

import fnmatch
import re
import shlex
import subprocess
import sys
from pathlib import Path

import pytest
import yaml

from scripts.project_files import project_files

ROOT = Path(__file__).parents[2]


def test_a_release_is_published_only_after_the_slow_tests():
    jobs = yaml.safe_load((ROOT / ".github/workflows/release.yml").read_text())["jobs"]
    before = [step.get("run", "") for name in jobs["publish"]["needs"] for step in jobs[name].get("steps", ())]
    assert any("make test-all " in command for command in before)


ON_A_RUNNER = {"needs_git", "needs_torch", "needs_etcd_server", "needs_redis_server"}
"""What each job of tests.yml has. None has root."""


@pytest.mark.slow
@pytest.mark.needs_torch
@pytest.mark.parametrize(("target", "more"), [("test-compat", {"needs_history"}), ("test-torch", set())])
def test_a_target_of_a_workflow_brings_what_its_tests_need(target, more, pytestconfig):
    """The other targets run the tests of `make test`, which ``.ci/run`` starts without root in a new copy."""
    before = re.search(rf"^{target}:(.*?)#", (ROOT / "Makefile").read_text(), flags=re.MULTILINE)[1].split()
    needs = {*re.findall(r"^needs_\w+", "\n".join(pytestconfig.getini("markers")), flags=re.MULTILINE)}
    lacking = needs - ON_A_RUNNER - more - {f"needs_{name}" for name in before}

    planned = subprocess.check_output(["make", "--dry-run", target], cwd=ROOT, text=True)
    words = shlex.split(planned.replace("\\\n", " ").rpartition(" -m pytest ")[2])
    words[words.index("-m") + 1] += f" and ({' or '.join(lacking)})"
    listing = [sys.executable, "-m", "pytest", *words, "--require-needs", "--collect-only", "-q"]
    assert subprocess.call(listing, cwd=ROOT) == pytest.ExitCode.NO_TESTS_COLLECTED


def test_pytest_enters_each_folder_of_tests(pytestconfig):
    folders = {part for name in project_files() if "/test_" in name for part in Path(name).parent.parts}
    assert not [name for pattern in pytestconfig.getini("norecursedirs") for name in fnmatch.filter(folders, pattern)]
