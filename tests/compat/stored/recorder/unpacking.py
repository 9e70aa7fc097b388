"""Makes any release runnable in a second. pip would take a minute, and would need the build tools of its time."""

from __future__ import annotations

import tomllib
from pathlib import Path

from tests.compat.releases import ROOT, Release, make_plain_environment, run

OTHER_NAMES = """
import getpass, os, socket

system = os.uname()
getpass.getuser = lambda: "operator"
socket.gethostname = lambda: os.environ.get("RECORDED_HOST", "login-node")
os.uname = lambda: os.uname_result((system[0], socket.gethostname(), *system[2:]))
"""
"""Each process of the release runs this first. No sample may name the machine that has recorded it."""


def unpack(commit: str, folder: Path) -> Release:
    sources = folder / "sources"
    run("git", "archive", "--prefix=sources/", f"--output={folder}/sources.tar", commit, cwd=ROOT)
    run("tar", "-xf", "sources.tar", cwd=folder)

    python = make_plain_environment(folder)
    (site,) = folder.glob("venv/lib/*/site-packages")
    import_paths = [sources, *sources.glob("plugins/builtin"), *sources.glob("plugins/*/src")]
    (site / "release.pth").write_text("\n".join([*map(str, import_paths), "import other_names", ""]))
    (site / "other_names.py").write_text(OTHER_NAMES)

    for file in (sources / "pyproject.toml", *sources.glob("plugins/*/pyproject.toml")):
        project = tomllib.loads(file.read_text())["project"]
        write_metadata(project, site)
        for name, target in project.get("scripts", {}).items():
            module, function = target.split(":")
            python.with_name(name).write_text(f"from {module} import {function}\nraise SystemExit({function}())\n")
    return Release(sources=sources, python=python)


def write_metadata(project: dict, site: Path) -> None:
    folder = site / f"{project['name'].replace('-', '_')}-{project['version']}.dist-info"
    folder.mkdir()
    (folder / "METADATA").write_text(f"Metadata-Version: 2.1\nName: {project['name']}\nVersion: {project['version']}\n")

    lines = []
    for group, points in project.get("entry-points", {}).items():
        lines += [f"[{group}]", *(f"{name} = {target}" for name, target in points.items())]
    (folder / "entry_points.txt").write_text("\n".join(lines))
