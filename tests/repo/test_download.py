"""The checks work in a download, which lacks the history and perhaps git."""

from __future__ import annotations

import os
import shutil
import sys

import pytest

from scripts.project_files import project_files
from tests.dist.outside import ROOT, run

OURS = [".ci/run", ".gitignore", "a page.md", "tests/dist/a.py"]
MADE = [".venv/a.md", "build/a.md", "dist/a.whl", "plugins/a/a.egg-info/PKG-INFO", "tests/__pycache__/a.pyc"]


@pytest.mark.needs_git
@pytest.mark.parametrize(
    "commands",
    [
        "true",
        "git init",
        "git init; git add .; touch untracked",
        "git init ..; git add .gitignore",
        "echo 'gitdir: gone' >.git",
        "mkdir env; touch env/pyvenv.cfg",
    ],
)
def test_the_files_of_the_project_are_the_same_with_and_without_a_repository(commands, tmp_path):
    root = tmp_path / "project"
    for path in map(root.joinpath, OURS + MADE):
        path.parent.mkdir(parents=True, exist_ok=True)
        path.touch()
    shutil.copy(ROOT / ".gitignore", root)
    run("sh", "-ec", commands, cwd=root)
    assert project_files(root) == OURS


@pytest.mark.before_release
@pytest.mark.slow
@pytest.mark.parametrize("has_git", [True, False])
def test_a_download_checks_its_texts_and_says_what_it_leaves_out(has_git, tmp_path):
    for name in project_files():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        shutil.copy(ROOT / name, tmp_path / name)
    tests = "tests/repo/test_texts.py", "tests/repo/test_version.py"
    said = run(sys.executable, "-m", "pytest", *tests, cwd=tmp_path, PATH=os.environ["PATH"] if has_git else "")
    assert "1 tests left out: git's history" in said


def test_ruff_reads_our_files_and_not_what_was_installed(tmp_path):
    """Without .git, ruff does not read .gitignore."""
    shutil.copy(ROOT / "pyproject.toml", tmp_path)
    for folder in (".venv", "build/trainers", "plugins/a/build", "tests/dist"):
        (tmp_path / folder).mkdir(parents=True)
        (tmp_path / folder / "a.py").touch()
    read = run(sys.executable, "-m", "ruff", "check", "--show-files", cwd=tmp_path).splitlines()
    assert read == [str(tmp_path / name) for name in ("pyproject.toml", "tests/dist/a.py")]
