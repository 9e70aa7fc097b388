from __future__ import annotations

import sys
from importlib.metadata import distribution
from pathlib import Path

import pytest
from packaging.requirements import Requirement

from tests.dist.outside import REPOSITORY, ROOT, run


@pytest.fixture(scope="session")
def dist(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A folder with all distributions, as ``make dist`` builds them."""
    folder = tmp_path_factory.mktemp("dist")
    run("sh", ROOT / "scripts" / "dist.sh", sys.executable, folder, REPOSITORY=REPOSITORY)
    return folder


@pytest.fixture(scope="session")
def torch_alone(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A folder with torch and what it requires, and nothing else of the environment that runs the tests."""
    folder = tmp_path_factory.mktemp("torch")
    wanted, seen = [("torch", "")], set()
    while wanted:
        name, extra = wanted.pop()
        if (name, extra) in seen:
            continue
        seen.add((name, extra))
        found = distribution(name)
        for top in {file.parts[0] for file in found.files or () if file.parts[0] not in ("..", "__pycache__")}:
            if not (folder / top).exists():
                (folder / top).symlink_to(found.locate_file(top))
        needs = [Requirement(line) for line in found.requires or ()]
        needs = [need for need in needs if need.marker is None or need.marker.evaluate({"extra": extra})]
        wanted += [(need.name, extra_of_need) for need in needs for extra_of_need in need.extras or [""]]
    return folder
