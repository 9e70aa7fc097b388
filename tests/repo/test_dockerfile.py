"""The image of examples/kubernetes, without Docker. `make test-cluster` builds the real one."""

from __future__ import annotations

import re
import shutil

import pytest

from tests.compat.releases import make_plain_environment
from tests.dist.outside import ROOT, run

LOAD = """
import sys
from importlib.metadata import distributions

sys.path += sys.argv[1:]
for distribution in distributions(path=sys.argv[1:2]):
    for point in distribution.entry_points:
        point.load()
        print(point.name)
"""


@pytest.mark.before_release
@pytest.mark.slow
def test_every_entry_point_loads_from_what_the_dockerfile_copies(tmp_path):
    """setuptools builds a wheel even if a module is missing."""
    text = (ROOT / "examples/kubernetes/Dockerfile").read_text()
    for sources, target in re.findall(r"^COPY (.+) /(src\S*)$", text, flags=re.MULTILINE):
        (folder := tmp_path / target).mkdir(parents=True, exist_ok=True)
        for source in map(ROOT.joinpath, sources.split()):
            if source.is_dir():
                shutil.copytree(source, folder, ignore=shutil.ignore_patterns("__pycache__"), dirs_exist_ok=True)
            else:
                shutil.copy(source, folder)
    (project,) = re.findall(r'^RUN pip install .*? "(/src.*)"', text, flags=re.MULTILINE)
    python = make_plain_environment(tmp_path)
    run(
        python,
        "-m",
        "pip",
        "install",
        "--no-index",
        "--no-build-isolation",
        "--no-compile",
        "--prefix=image",
        f".{project}",
        cwd=tmp_path,
    )
    (site,) = tmp_path.glob("image/lib/*/site-packages")

    # This Python has the libraries, but none of our packages. With -I, it does not search the checkout either.
    loaded = run(python, "-I", "-c", LOAD, site)
    assert {"rdzv", "rdzv-override", "k8s", "redis"} <= set(loaded.split())
