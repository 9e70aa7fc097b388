"""Copies this tree and this environment, so that a test can install the one into the other."""

from __future__ import annotations

import shutil
from pathlib import Path

from scripts.project_files import project_files
from tests.compat.releases import SITE, make_environment
from tests.dist.outside import ROOT
from tests.repo.public import PACKAGES

OFFLINE = ("--no-index", "--no-deps", "--no-build-isolation")


def copy_tree(tree: Path) -> None:
    for name in project_files():
        (tree / name).parent.mkdir(parents=True, exist_ok=True)
        shutil.copy(ROOT / name, tree / name)


def without_the_core(folder: Path) -> Path:
    """Return a Python that has all other libraries and plugins of the tests."""
    others = [path for path in SITE.iterdir() if not any(package.name in path.name for package in PACKAGES)]
    return make_environment(folder, others)
