"""A build leaves the clone alone, so any number of nodes can install from one."""

from __future__ import annotations

import os
import shutil
import sys
import zipfile
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from tests.compat.releases import make_plain_environment
from tests.dist.copies import copy_tree
from tests.dist.outside import ROOT, run
from tests.repo.metadata import PLUGINS

BUILD = """
from setuptools import build_meta

build_meta.get_requires_for_build_{kind}()
build_meta.build_{kind}({out!r})
"""


def list_changes(folder: Path) -> dict[Path, int]:
    """The time of a folder also shows a file that was created in it, and deleted again."""
    return {path: path.stat().st_mtime_ns for path in (folder, *folder.rglob("*"))}


def list_modules(*folders: Path) -> set[Path]:
    return {path.relative_to(folder) for folder in folders for path in folder.glob("rdzv_*/**/*.py")}


@pytest.mark.parametrize("plugin", PLUGINS)
def test_each_plugin_is_built_as_the_core_is(plugin):
    assert (ROOT / "plugins" / plugin / "setup.py").read_text() == (ROOT / "setup.py").read_text()


@pytest.fixture
def project(tmp_path: Path) -> Path:
    """A plugin of one module, in which an earlier release has left its build."""
    project = tmp_path / "project"
    for name in ("src/rdzv_redis/__init__.py", "build/lib/rdzv_redis/deleted.py"):
        (project / name).parent.mkdir(parents=True)
        (project / name).touch()
    for name in ("pyproject.toml", "setup.py", "README.md", "LICENSE"):
        shutil.copy(ROOT / "plugins/rdzv_redis" / name, project)
    return project


@pytest.mark.parametrize("kind", ["wheel", "editable"])
def test_a_build_neither_writes_into_the_clone_nor_ships_an_earlier_build(project, kind, tmp_path):
    before = list_changes(project)
    run(sys.executable, "-c", BUILD.format(kind=kind, out=str(tmp_path)), cwd=project)
    assert list_changes(project) == before

    with zipfile.ZipFile(*tmp_path.glob("*.whl")) as wheel:
        modules = [name for name in wheel.namelist() if name.endswith(".py")]
    assert modules == (["rdzv_redis/__init__.py"] if kind == "wheel" else [])


@pytest.mark.before_release
@pytest.mark.slow
@pytest.mark.timeout(600)
def test_nodes_install_at_once_from_a_clone_that_they_cannot_write(tmp_path):
    clone = tmp_path / "clone"
    copy_tree(clone)
    run("chmod", "-R", "a-w", clone)
    as_user = ["setpriv", "--bounding-set=-dac_override"] if os.geteuid() == 0 else []

    def install(node: Path) -> set[Path]:
        node.mkdir()
        pip = [*as_user, make_plain_environment(node), "-m", "pip"]
        run(*pip, "install", "--no-index", "--no-build-isolation", "--no-compile", ".[redis]", cwd=clone)
        return list_modules(*node.glob("venv/lib/*/site-packages"))

    before = list_changes(clone)
    with ThreadPoolExecutor() as nodes:
        installed = list(nodes.map(install, [tmp_path / "first", tmp_path / "second"]))
    assert list_changes(clone) == before
    assert installed == [list_modules(clone, clone / "plugins/builtin", clone / "plugins/rdzv_redis/src")] * 2
