"""pip upgrades only to a higher version. So code that differs from the last release needs one."""

from __future__ import annotations

import re
import subprocess
from pathlib import Path

import pytest
from packaging.version import Version

from scripts.raise_version import VERSION, raise_version
from tests.compat.releases import LATEST

ROOT = Path(__file__).parents[2]
SHIPPED = ("rdzv_core*", "pyproject.toml", "plugins/builtin/*", "plugins/*/src/*", "plugins/*/pyproject.toml")


def git(root: Path, *words: str) -> str:
    return subprocess.run(["git", *words], cwd=root, capture_output=True, text=True, check=True, timeout=60).stdout


def version_in(project: str) -> Version:
    return Version(VERSION.findall(project)[0][1])


def version_of(root: Path, commit: str) -> Version:
    return version_in(git(root, "show", f"{commit}:pyproject.toml"))


def sections_of_the_changelog() -> list[Version]:
    return [*map(Version, re.findall(r"^## (\S+)", (ROOT / "CHANGELOG.md").read_text(), flags=re.MULTILINE))]


def needs_a_higher_version(root: Path, release: str) -> bool:
    """Compare the working tree, so that a commit does not change the answer."""
    changed = git(root, "diff", "--name-only", release, "--", *SHIPPED)
    added = git(root, "ls-files", "--others", "--exclude-standard", "--", *SHIPPED)
    return bool(changed or added) and version_in((root / "pyproject.toml").read_text()) <= version_of(root, release)


@pytest.mark.needs_history
def test_all_changes_since_the_last_release_share_one_higher_version():
    assert not needs_a_higher_version(ROOT, LATEST), "Run: python scripts/raise_version.py"
    released = version_of(ROOT, LATEST)
    unreleased = [version for version in sections_of_the_changelog() if version > released]
    assert len(unreleased) <= 1, "Merge these sections, or add the new release to tests/compat/releases.py."


def test_the_changelog_begins_with_this_version():
    assert sections_of_the_changelog()[0] == version_in((ROOT / "pyproject.toml").read_text())


@pytest.mark.needs_git
@pytest.mark.parametrize(
    ("name", "is_code"), [("rdzv_core/api.py", True), ("rdzv_core/new.py", True), ("CHANGELOG.md", False)]
)
def test_a_forgotten_version_is_noticed_before_and_after_the_commit(tmp_path, name, is_code):
    def commit() -> str:
        git(tmp_path, "add", ".")
        git(tmp_path, "-c", "user.name=a", "-c", "user.email=a", "commit", "--no-gpg-sign", "--no-verify", "-m", "a")
        return git(tmp_path, "rev-parse", "HEAD").strip()

    git(tmp_path, "init")
    (tmp_path / "rdzv_core").mkdir()
    for each, text in {"pyproject.toml": 'version = "0.1.9"', "rdzv_core/api.py": "", "CHANGELOG.md": ""}.items():
        (tmp_path / each).write_text(text)
    release = commit()

    (tmp_path / name).write_text("changed")
    assert needs_a_higher_version(tmp_path, release) == is_code
    commit()
    assert needs_a_higher_version(tmp_path, release) == is_code

    raise_version(tmp_path)
    commit()
    (tmp_path / name).write_text("changed again")
    assert not needs_a_higher_version(tmp_path, release)


def test_a_higher_version_also_raises_what_a_plugin_requires(tmp_path):
    (plugin := tmp_path / "plugins/rdzv_a/pyproject.toml").parent.mkdir(parents=True)
    plugin.write_text('version = "0.1.9"\ndependencies = ["rdzv-core==0.1.9.*", "redis>=0.1.9"]')
    (tmp_path / "pyproject.toml").write_text('version = "0.1.9"')
    (tmp_path / "CHANGELOG.md").touch()

    raise_version(tmp_path)

    assert plugin.read_text() == 'version = "0.1.10"\ndependencies = ["rdzv-core==0.1.10.*", "redis>=0.1.9"]'
