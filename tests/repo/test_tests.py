"""The rules and the examples of tests/README.md."""

from __future__ import annotations

import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

from scripts.project_files import project_files

ROOT = Path(__file__).parents[2]

IMPORT_OF_A_TEST = re.compile(r"^ *(?:from|import) (?:tests|plugins|\.).*\btest_\w+", re.MULTILINE)


def test_no_test_imports_from_another():
    sources = [ROOT / name for name in project_files() if name.endswith(".py")]
    assert not [line for path in sources for line in IMPORT_OF_A_TEST.findall(path.read_text(encoding="utf-8"))]


@pytest.mark.before_release
@pytest.mark.needs_torch
@pytest.mark.parametrize(
    ("section", "folder"),
    [
        ("Sessions on a fake clock", "engine.node"),
        ("Handlers with real threads", "engine.runtime"),
        ("Real processes", "launcher"),
        ("torchrun jobs", "jobs"),
    ],
)
def test_an_example_passes_with_the_fixtures_of_its_folder(tmp_path: Path, section: str, folder: str):
    text = (ROOT / "tests/README.md").read_text().partition(f"### {section}\n")[2]
    example = re.search(r"```python\n(.*?)```", text, re.DOTALL)[1]
    (tmp_path / "test_example.py").write_text(example)

    command = [sys.executable, "-m", "pytest", "-p", f"tests.{folder}.conftest", f"--basetemp={tmp_path / 'files'}"]
    subprocess.run(command, cwd=tmp_path, env=os.environ | {"PYTHONPATH": str(ROOT)}, check=True)
