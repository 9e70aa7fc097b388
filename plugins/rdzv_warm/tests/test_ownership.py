"""Which modules count as the user's own. The installs are imitated here; ``test_checkpoints.py`` has real ones."""

from __future__ import annotations

import json
import sys
from pathlib import Path

import pytest
from rdzv_warm.standby.ownership import is_own


@pytest.fixture
def site(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """A folder of libraries inside the project. The job runs ``train.py`` in the project's folder."""
    site = tmp_path / "my project/.venv/site-packages"
    site.mkdir(parents=True)
    monkeypatch.chdir(tmp_path / "my project")
    monkeypatch.setattr(sys, "path", [str(Path.cwd()), str(site), *sys.path])
    monkeypatch.setattr(sys, "orig_argv", ["python", "-u", "train.py"])
    return site


def install(folder: Path, module: str, origin: object = None) -> str:
    """Leave the records of an installer for a distribution of one module. Return the module's file."""
    records = folder / f"{Path(module).stem}-1.dist-info"
    records.mkdir()
    (records / "RECORD").write_text(f"{module},sha256=abc,3\r\n{records.name}/RECORD,,\r\n")
    if origin is not None:
        (records / "direct_url.json").write_text(origin if isinstance(origin, str) else json.dumps(origin))
    return str(folder / module)


def copied_from(folder: str | Path, **details: object) -> dict[str, object]:
    return {"url": Path(folder).absolute().as_uri(), "dir_info": details}


@pytest.mark.parametrize(
    ("source", "expected"),
    [
        (".", True),
        ("..", True),
        ("../link", True),
        ("third_party/apex", False),
        ("../my", False),
        ("/conda/build_artifacts/libtorch/work", False),
    ],
)
def test_an_installed_package_is_own_if_its_source_holds_the_job(site: Path, source: str, expected: bool):
    Path("../link").symlink_to(Path.cwd())
    assert is_own("mine", install(site, "mine.py", copied_from(source))) == expected


@pytest.mark.parametrize(
    ("working_folder", "program", "expected"),
    [
        ("my project/runs", ["../../elsewhere/train.py"], True),
        ("my project/runs", ["-m", "train"], True),
        ("elsewhere", ["../my project/runs/train.py"], True),
        ("elsewhere", ["link-into-the-project.py"], True),
        ("elsewhere", ["../my project/link-out-of-the-project.py"], True),
        ("elsewhere", ["train.py"], False),
        ("elsewhere", ["-m", "train"], False),
    ],
)
def test_the_script_or_the_working_folder_shows_the_project(site, monkeypatch, working_folder, program, expected):
    file = install(site, "mine.py", copied_from("."))
    Path("runs").mkdir()
    Path("../elsewhere").mkdir()
    Path("../elsewhere/link-into-the-project.py").symlink_to("../my project/train.py")
    Path("link-out-of-the-project.py").symlink_to("../elsewhere/train.py")

    monkeypatch.chdir(Path("..", working_folder))
    monkeypatch.setattr(sys, "orig_argv", ["python", "-u", *program])

    assert is_own("mine", file) == expected


def test_the_import_hook_of_an_editable_install_is_a_library(site: Path):
    assert not is_own("finder", install(site, "finder.py", copied_from(".", editable=True)))


@pytest.mark.parametrize(
    "origin",
    [None, "{", "[]", {"dir_info": {}}, {"url": "", "dir_info": {}}, {"url": "file:///", "archive_info": {}}],
    ids=str,
)
def test_a_package_that_names_no_source_folder_is_a_library(site: Path, origin: object):
    assert not is_own("library", install(site, "library.py", origin))


def test_in_a_target_folder_only_the_installed_files_are_libraries(site: Path):
    library = install(Path.cwd(), "company/tools.py")

    assert not is_own("company.tools", library)
    assert is_own("company.state", str(Path("company/state.py").absolute()))
    assert is_own("state", str(Path("state.py").absolute()))


def test_the_project_stays_own_if_it_is_installed_into_its_own_folder(site: Path):
    assert is_own("mine", install(Path.cwd(), "mine.py", copied_from(".")))
