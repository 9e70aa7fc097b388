"""Installs the examples as a stranger would."""

from __future__ import annotations

import functools
import shutil
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path

import pytest

EXAMPLES = Path(__file__).parents[3] / "examples"


@pytest.fixture(scope="session")
def install(tmp_path_factory: pytest.TempPathFactory) -> Callable[[str], Path]:
    """Install an example by its name, and return the folder that it was installed into."""

    @functools.cache
    def install_one(name: str) -> Path:
        copy = tmp_path_factory.mktemp("example") / name
        shutil.copytree(EXAMPLES / name, copy, ignore=shutil.ignore_patterns("*.egg-info", "build", "__pycache__"))
        site = tmp_path_factory.mktemp("site")
        command = [sys.executable, "-m", "pip", "-q", "--disable-pip-version-check", "install", "--no-deps"]
        done = subprocess.run(
            [*command, "--no-build-isolation", "--target", str(site), str(copy)],
            capture_output=True,
            text=True,
            timeout=100,
        )
        assert done.returncode == 0, done.stderr
        return site

    return install_one
