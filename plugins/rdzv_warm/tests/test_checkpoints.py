"""A warm worker resumes from the same step as a cold one.

The rows of the table are ways to find or load a checkpoint at import, and its columns are ways to install the user's
code. One test checks a whole column, because a real install takes longer than a cell.
"""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
from contextlib import ExitStack
from pathlib import Path
from typing import NamedTuple

import pytest
import rdzv_warm
from rdzv_warm import process
from rdzv_warm.process import Command, StandbyProcess, Unusable
from uv import find_uv_bin

from tests.jobs.snippets import NO_PAUSES

from .starts import cold, until, warm

pytestmark = [pytest.mark.slow, pytest.mark.timeout(600)]

PLUGIN = Path(__file__).parents[1]

# --- the rows ------------------------------------------------------------------------------------------------

ROWS = {
    "path_exists": "SAW = FIRST.exists()",
    "path_is_file": "SAW = FIRST.is_file()",
    "path_is_dir": "SAW = LATER.is_dir()",
    "path_stat": "SAW = LAST.stat().st_size",
    "os_path_exists": "SAW = os.path.exists('first.pt')",
    "os_access": "SAW = os.access('first.pt', os.R_OK)",
    "function_imported_at_start": "import early\nSAW = early.stat('last.pt').st_size",
    "glob_in_the_project": "SAW = max(glob.glob('step-*.pt'))",
    "path_glob_in_the_project": "SAW = max(HERE.glob('step-*.pt'))",
    "listdir_without_argument": "SAW = 'first.pt' in os.listdir()",
    "scandir_without_argument": "SAW = 'first.pt' in [entry.name for entry in os.scandir()]",
    "listdir_of_a_descriptor": "SAW = max(os.listdir(os.open('steps', os.O_RDONLY)))",
    "walk": "SAW = max(folder for folder, _, _ in os.walk('steps'))",
    "glob_of_a_folder_that_comes_later": "SAW = list(LATER.glob('*.pt'))",
    "glob_of_markers": "SAW = max(RUNS.glob('*/done'))",
    "path_readlink": "SAW = LATEST.readlink()",
    "os_readlink": "SAW = os.readlink('latest')",
    "path_resolve": "SAW = LATEST.resolve().name",
    "read_text": "SAW = LAST.read_text()",
    "open_if_present": "try: SAW = open('first.pt').read()\nexcept FileNotFoundError: SAW = None",
    "import_of_a_saved_module": "try: from saved import SAW\nexcept ImportError: SAW = None",
    "native_code": "import ctypes\nSAW = ctypes.CDLL(None).access(b'first.pt', 0)",
    "times_from_scandir": "SAW = max(os.scandir('slots'), key=lambda entry: entry.stat().st_mtime).name",
    "times_of_folders": "SAW = max(glob.glob('runs/*'), key=os.path.getmtime)",
}
"""The source of each module of the user's package. It follows :data:`HEAD`."""

HEAD = """
import glob, os
from pathlib import Path
HERE, FIRST, LAST, LATEST = Path(), Path("first.pt"), Path("last.pt"), Path("latest")
LATER, RUNS = Path("later"), Path("runs")
"""

LIMITS_OF_A_LIBRARY = {
    "native_code": "native code in a library can read a file unseen",
    "times_from_scandir": "`DirEntry.stat()`",
    "times_of_folders": "the modification time of a folder",
}
"""The rows that are wrong if the user's package counts as a library, and the words of the README for each."""

HEALTHY = """
import importlib.metadata, library
FOLDER = Path(__file__).parent.resolve()
VERSION = importlib.metadata.version("library")
def load():
    return max(glob.glob("step-*.pt"))
"""
"""A module that follows the README. Its standby must run all imports, and become the worker."""

LIBRARY = """
import decimal, importlib.metadata
decimal.Decimal(1), importlib.metadata.entry_points()
"""
"""The user's own modules would wait at the first call. The second lists the project's folder."""


def write(name: str | Path, text: str = "") -> None:
    Path(name).parent.mkdir(parents=True, exist_ok=True)
    Path(name).write_text(text)


def save_step_100() -> None:
    for name in ("step-100.pt", "last.pt", "steps/100/model.pt", "runs/a/done", "runs/b/log", "slots/a", "slots/b"):
        write(name, "100")
    Path("latest").symlink_to("steps/100")

    for older, newer in (("runs/b", "runs/a"), ("slots/b", "slots/a")):
        os.utime(older, (1, 1))
        os.utime(newer, (2, 2))


def save_step_900() -> None:
    for name in ("step-900.pt", "last.pt", "first.pt", "later/900.pt", "runs/b/done", "slots/b"):
        write(name, "step 900")
    write("saved.py", "SAW = 900")

    # The new folder has the inode of the old one. That also happens if a job deletes old checkpoints.
    os.rename("steps/100", "steps/900")
    Path("latest").unlink()
    Path("latest").symlink_to("steps/900")


# --- the columns ---------------------------------------------------------------------------------------------


class Column(NamedTuple):
    source: str
    """The folder in the project that holds the package ``mine``."""
    installs: list[str]
    """Commands that run in the project's folder. Each column also needs the package ``library``."""
    is_module: bool = False
    """Whether the job runs as ``torchrun -m``."""
    limits: frozenset[str] = frozenset()


COLUMNS = {
    "beside the script": Column(".", ["pip install ../library"]),
    "pip install -e .": Column("src", ["pip install ../library -e ."]),
    "pip install .": Column("src", ["pip install ../library ."]),
    "pip install --target .": Column(".", ["pip install --target . ../library"]),
    "uv pip install and -m": Column("src", ["uv pip install ../library ../link"], is_module=True),
    "from a wheel": Column(
        "src",
        ["pip wheel --wheel-dir ../wheels .", "pip install --find-links ../wheels ../library mine"],
        limits=frozenset(LIMITS_OF_A_LIBRARY),
    ),
}

PYPROJECT = """
[build-system]
requires = ["setuptools"]
build-backend = "setuptools.build_meta"
[project]
name = "{name}"
version = "1"
"""


def write_project(column: Column) -> None:
    """Write the user's package, a script for each of its modules, and a library beside the project."""
    write("../library/pyproject.toml", PYPROJECT.format(name="library"))
    write("../library/library.py", LIBRARY)
    Path("../link").symlink_to(Path.cwd())

    write("pyproject.toml", PYPROJECT.format(name="mine"))
    package = Path(column.source, "mine")
    write(package / "__init__.py")
    for row, source in ROWS.items():
        write(package / f"{row}.py", HEAD + source)
        write(f"{row}.py", f"from mine import {row}\nprint({row}.SAW)")

    write(package / "healthy.py", HEAD + HEALTHY)
    write("healthy.py", "from mine import healthy\nprint(healthy.load())")


def make_environment() -> str:
    """Create a virtual environment inside the project, with only rdzv-warm. Return its Python."""
    subprocess.run([sys.executable, "-m", "venv", "--without-pip", ".venv"], check=True)
    (site,) = Path(".venv/lib").glob("python*/site-packages")
    shutil.copytree(Path(rdzv_warm.__file__).parent, site / "rdzv_warm")
    write(site / "no_pauses.pth", NO_PAUSES)

    # Python runs a .pth file before a process becomes a standby.
    write(site / "early.pth", "import early")
    write(site / "early.py", "from os import stat")
    return os.path.abspath(".venv/bin/python")


def install(column: Column, python: str) -> None:
    """Run the installers without a network. They borrow pip and setuptools from our environment."""
    pip = subprocess.check_output([sys.executable, "-c", "import pip; print(pip.__path__[0], end='')"], text=True)
    variables = {"PATH": os.environ["PATH"], "PYTHONPATH": os.path.dirname(pip), "PIP_CONFIG_FILE": os.devnull}
    variables |= {"PIP_NO_CACHE_DIR": "1", "UV_NO_CACHE": "1", "UV_NO_CONFIG": "1", "UV_PYTHON": python}
    programs = {"pip": [python, "-m", "pip"], "uv": [find_uv_bin()]}

    for installer, *arguments in map(str.split, column.installs):
        command = [*programs[installer], *arguments, "--no-index", "--no-build-isolation"]
        subprocess.run(command, env=variables, check=True)


# --- the table -----------------------------------------------------------------------------------------------

INSTALLS = [
    pytest.param(column, id=name, marks=() if name == "pip install ." else pytest.mark.before_release)
    for name, column in COLUMNS.items()
]


def command(python: str, script: str, column: Column) -> Command:
    program = ("-m", script) if column.is_module else (f"{script}.py",)
    return Command((python, "-u", *program), {"TORCHELASTIC_SIGNALS_TO_HANDLE": ""}, (False, False))


def next_worker(standby: StandbyProcess) -> tuple[int, str, str]:
    """Start the worker as a launcher does: cold if its standby declines."""
    try:
        return warm(standby, standby.command)
    except Unusable as error:
        reason = str(error)
    assert reason.endswith(" has changed")
    return cold(standby.command)


@pytest.mark.parametrize("column", INSTALLS)
def test_a_warm_worker_finds_the_checkpoint_that_a_cold_one_finds(column, tmp_path: Path, monkeypatch):
    project = tmp_path / "my project"
    project.mkdir()
    monkeypatch.chdir(project)
    monkeypatch.setattr(process, "ANSWER_SECONDS", 100)

    write_project(column)
    python = make_environment()
    install(column, python)

    save_step_100()
    commands = {script: command(python, script, column) for script in (*ROWS, "healthy")}
    before = {row: cold(commands[row]) for row in ROWS}

    with ExitStack() as stack:
        standbys, waits_at = {}, {}
        for script, given in commands.items():
            standbys[script] = StandbyProcess(given)
            stack.callback(standbys[script].kill)
            waits_at[script] = until(standbys[script].news)

        save_step_900()
        got = {row: next_worker(standbys[row]) for row in ROWS}
        expected = {row: cold(commands[row]) for row in ROWS}

        assert [row for row in ROWS if expected[row] == before[row] or expected[row][0] != 0] == [], "useless rows"
        assert {row for row in ROWS if got[row] != expected[row]} == column.limits
        assert waits_at["healthy"] == f"{project}/healthy.py:2"
        assert warm(standbys["healthy"], commands["healthy"]) == (0, "step-900.pt\n", "")


@pytest.mark.parametrize("words", LIMITS_OF_A_LIBRARY.values())
def test_the_readme_names_each_limit_of_the_table(words: str):
    assert words in " ".join((PLUGIN / "README.md").read_text().split())
