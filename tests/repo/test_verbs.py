"""What ``make`` offers, and what a release waits for."""

from __future__ import annotations

import fnmatch
from pathlib import Path

import yaml

from scripts.project_files import project_files

ROOT = Path(__file__).parents[2]


def test_a_release_is_published_only_after_the_slow_tests():
    jobs = yaml.safe_load((ROOT / ".github/workflows/release.yml").read_text())["jobs"]
    before = [step.get("run", "") for name in jobs["publish"]["needs"] for step in jobs[name].get("steps", ())]
    assert any("make test-all " in command for command in before)


def test_pytest_enters_each_folder_of_tests(pytestconfig):
    folders = {part for name in project_files() if "/test_" in name for part in Path(name).parent.parts}
    assert not [name for pattern in pytestconfig.getini("norecursedirs") for name in fnmatch.filter(folders, pattern)]
