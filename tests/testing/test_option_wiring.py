"""Each flag of ``rdzv new-backend``, and each option of the backends that it writes, arrives where it is used."""

from __future__ import annotations

import runpy
from pathlib import Path
from tempfile import mkdtemp
from types import SimpleNamespace

import pytest
from rdzv_testing.new_backend import TEMPLATE

from rdzv_core import RendezvousParameters
from rdzv_core.command import main
from tests.plugin_wiring import check_flag, check_option, check_table, first_call, flags_of, options_of
from tests.wiring import Row

NAME = "name=abacus"


def has_text(name, text):
    return lambda folder: text in (folder / name).read_text(encoding="utf-8")


FLAGS = [
    Row(NAME, lambda folder: folder.name, "rdzv-abacus"),
    Row(NAME, has_text("rdzv_abacus.py", "class AbacusBackend"), True),
    Row("folder=elsewhere", lambda folder: folder.name, "elsewhere", given=NAME),
    Row("--level=2", has_text("rdzv_abacus.py", "def watch_values"), True, given=NAME),
    Row("--level=2", has_text("test_rdzv_abacus.py", "CoordinationConformance"), True, given=NAME),
]
TEMPLATE_OPTIONS = [
    Row("lock_timeout=0.7", lambda backend: first_call("sqlite3.connect", backend.get_state).kwargs["timeout"], 0.7),
]


@pytest.fixture(params=["level1", "level2"])
def template(request):
    return SimpleNamespace(**runpy.run_path(str(TEMPLATE / request.param / "rdzv_mystore.py")))


@pytest.mark.parametrize("row", FLAGS, ids=str)
def test_flag_reaches_the_code_that_uses_it(row, monkeypatch, tmp_path):
    def write_backend(line):
        monkeypatch.chdir(mkdtemp(dir=tmp_path))
        assert main(["new-backend", *line]) == 0
        return next(Path.cwd().iterdir())

    check_flag(row, write_backend)


@pytest.mark.parametrize("row", TEMPLATE_OPTIONS, ids=str)
def test_an_option_of_a_template_arrives(row, template, tmp_path):
    def start(conf):
        parameters = RendezvousParameters("mystore", str(tmp_path / "store"), "run", 1, 1, **conf)
        return template.create_handler(parameters).backend

    check_option(row, start)


def test_wiring_tables_cover_every_option_and_flag(template):
    check_table(TEMPLATE_OPTIONS, options_of(template), __file__)
    check_table(FLAGS, flags_of(main, "new-backend"), __file__)
