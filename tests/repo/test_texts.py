"""What is written in the repository: links, commands and the metadata of the distributions."""

from __future__ import annotations

import re

import pytest
from packaging.requirements import Requirement
from packaging.version import Version

from scripts.project_files import project_files
from tests.repo.metadata import PLUGINS, ROOT, project, read_pyproject


def tracked_texts() -> dict[str, str]:
    """Tracked files by path, as they are now; binary ones left out."""
    texts = {}
    for name in project_files():
        path = ROOT / name
        if path.is_file():
            try:
                texts[name] = path.read_text(encoding="utf-8")
            except UnicodeDecodeError:
                continue
    return texts


def test_links_inside_the_repository_lead_somewhere():
    broken = []
    for name, text in tracked_texts().items():
        if not name.endswith(".md"):
            continue

        prose = re.sub(r"^```.*?^```", "", text, flags=re.MULTILINE | re.DOTALL)
        for target in re.findall(r"\]\(([^)\s]+)\)", prose):
            if "://" in target or target.startswith(("#", "mailto:")):
                continue
            if not (ROOT / name).parent.joinpath(target.partition("#")[0]).exists():
                broken.append(f"{name} -> {target}")

    assert not broken, "\n".join(broken)


def test_make_targets_that_texts_speak_of_exist():
    targets = set(re.findall(r"^([a-z-]+):", (ROOT / "Makefile").read_text(), flags=re.MULTILINE))
    unknown = [
        f"{name}: make {target}"
        for name, text in tracked_texts().items()
        if name.endswith((".md", ".ci/run"))
        for target in re.findall(r"(?:^|`)make ([a-z][a-z-]*)", text, flags=re.MULTILINE)
        if target not in targets
    ]
    assert not unknown, "\n".join(unknown)


def test_there_are_plugins():
    assert PLUGINS


@pytest.mark.parametrize("plugin", PLUGINS)
def test_core_and_plugins_are_in_step(plugin: str):
    """One version for all: a plugin requires exactly that core, and the core's extras accept its series."""
    core, own = project(ROOT), project(ROOT / "plugins" / plugin)
    version = Version(core["version"])
    following = f"{version.major}.{version.minor + 1}.0"
    assert own["version"] == core["version"]
    package = (ROOT / "plugins" / plugin / "src" / plugin / "__init__.py").read_text()
    assert "__version__" not in package or f'__version__ = "{version}"' in package
    assert own["requires-python"] == core["requires-python"]
    assert own["license"] == core["license"]

    wanted_by_core = {
        extra: requirement
        for extra, lines in core["optional-dependencies"].items()
        for requirement in map(Requirement, lines)
        if requirement.name == own["name"]
    }
    extra = plugin.removeprefix("rdzv_")
    assert set(wanted_by_core) >= {extra} | ({"all"} if extra != "testing" else set())
    wanted_by_plugin = [r for r in map(Requirement, own["dependencies"]) if r.name == core["name"]]
    assert [str(r.specifier) for r in wanted_by_plugin] == [f"=={version}.*"], "see docs/internals/releasing.md"
    sources = read_pyproject(ROOT)["tool"]["uv"]["sources"]
    assert sources[own["name"]] == {"path": f"plugins/{plugin}"}
    for requirement in wanted_by_core.values():
        assert str(version) in requirement.specifier
        assert following not in requirement.specifier
