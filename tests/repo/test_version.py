"""pip upgrades only to a higher version. So code that differs from what users may have needs one."""

from __future__ import annotations

import itertools
import re
import subprocess
from pathlib import Path

import pytest
from packaging.version import Version

from scripts.raise_version import VERSION, raise_version

ROOT = Path(__file__).parents[2]
SHIPPED = ("rdzv_core*", "pyproject.toml", "plugins/builtin/*", "plugins/*/src/*", "plugins/*/pyproject.toml")
PAUSE = 2 * 3600
"""A commit that was the newest for so many seconds counts as published. This needs no remote and no tag."""


def git(root: Path, *words: str, check: bool = True) -> str:
    return subprocess.run(["git", *words], cwd=root, capture_output=True, text=True, check=check, timeout=60).stdout


def version_in(project: str) -> Version:
    return Version(VERSION.findall(project)[0][1])


def not_upgraded(root: Path) -> list[str]:
    """The published commits that have other code than this tree, and no lower version."""
    log = [line.split() for line in git(root, "log", "--first-parent", "--format=%ct %h").splitlines()]
    rested = [commit for (until, _), (since, commit) in itertools.pairwise(log) if int(until) - int(since) > PAUSE]
    pushed = git(root, "merge-base", "HEAD", "origin/main", check=False).split()
    version = version_in((root / "pyproject.toml").read_text())
    return [
        commit
        for commit in (*pushed, *rested[:1])
        if git(root, "diff", "--name-only", commit, "HEAD", "--", *SHIPPED)
        and version_in(git(root, "show", f"{commit}:pyproject.toml")) >= version
    ]


@pytest.mark.needs_history
def test_changed_code_has_a_higher_version():
    assert not not_upgraded(ROOT), "users may have installed this commit; run: python scripts/raise_version.py"


def test_the_changelog_begins_with_this_version():
    newest = re.findall(r"^## (\S+)", (ROOT / "CHANGELOG.md").read_text(), flags=re.MULTILINE)[0]
    assert Version(newest) == version_in((ROOT / "pyproject.toml").read_text())


@pytest.mark.needs_git
@pytest.mark.parametrize("published_by", ["push", "pause"])
def test_a_forgotten_version_is_noticed(tmp_path, monkeypatch, published_by):
    def commit(name: str, text: str, hour: int) -> None:
        (tmp_path / name).write_text(text)
        monkeypatch.setenv("GIT_COMMITTER_DATE", f"2020-01-01T{hour:02}:00:00Z")
        git(tmp_path, "add", ".")
        git(tmp_path, "-c", "user.name=a", "-c", "user.email=a", "commit", "--no-gpg-sign", "-m", name)

    git(tmp_path, "init")
    (tmp_path / "rdzv_core").mkdir()
    commit("pyproject.toml", 'version = "0.1.9"', 0)
    commit("rdzv_core/api.py", "first", 1)
    if published_by == "push":
        git(tmp_path, "update-ref", "refs/remotes/origin/main", "HEAD")
    later = 1 if published_by == "push" else 4
    commit("CHANGELOG.md", "\n## 0.1.9", later)
    assert not not_upgraded(tmp_path)
    commit("rdzv_core/api.py", "second", later)
    assert not_upgraded(tmp_path)
    raise_version(tmp_path)
    assert not not_upgraded(tmp_path)
