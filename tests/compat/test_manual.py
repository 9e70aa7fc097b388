"""Each import, option, variable and command that the guides and examples of the last release show still exists."""

from __future__ import annotations

import pkgutil
import re

import pytest

from rdzv_command import main
from rdzv_core.options import Option, environment_name
from scripts.project_files import ask_git
from tests.compat.releases import LATEST, ROOT
from tests.repo.public import NAMES

pytestmark = [pytest.mark.needs_history, pytest.mark.needs_torch]

GUIDES = ("README.md", ":(glob)docs/*.md", ":(glob)docs/extending/*.md", ":(glob)plugins/**/README.md", "examples")
NEED_TRAINERS = ("rdzv_core.worker.huggingface", "rdzv_core.worker.lightning")
PACKAGES = "|".join(["rdzv_core", *(path.name for path in ROOT.glob("plugins/rdzv_*"))])


@pytest.fixture(scope="module")
def manual() -> str:
    """Without the table "Earlier names", which has no promise."""
    text = ask_git("grep", "-hI", "", LATEST, "--", *GUIDES)
    return re.sub(r"^## Earlier names\n.*?\n\|.*?\n(?!\|)", "", text, flags=re.MULTILINE | re.DOTALL)


@pytest.fixture(scope="module")
def options(manual) -> dict[str, tuple[Option, ...]]:
    """Today's options, by the name that a table of the manual gives as its source."""
    return {source: tuple(pkgutil.resolve_name(source)) for source in re.findall(r"<!-- table of (\S+OPTIONS)", manual)}


def exists(name: str) -> bool:
    module, _, last = name.rpartition(".")
    if name in NEED_TRAINERS:
        return name in NAMES
    if module in NEED_TRAINERS:
        return last in NAMES[module]

    try:
        pkgutil.resolve_name(name)
    except ImportError, AttributeError:
        return False
    return True


def test_imports(manual):
    statements = re.findall(rf"from ((?:{PACKAGES})[\w.]*) import (\([^)]*\)|[\w, ]+)", manual)
    names = {
        f"{module}.{name}" for module, imported in statements for name in re.findall(r"(?:^|[(,])\s*(\w+)", imported)
    }
    names |= set(re.findall(rf"(?:import |-m |`)((?:{PACKAGES})(?:\.\w+)+)", manual))
    names |= {f"rdzv_core.{name}" for name in re.findall(r"(?<![\w.])(worker\.\w+)\(", manual)}

    assert {"rdzv_core.worker.checkpoints.Checkpoints", "rdzv_core.worker.progress", "rdzv_redis.functions"} <= names
    assert not sorted(name for name in names if not exists(name))


def test_options(manual, options):
    tables = re.findall(r"<!-- table of (\S+OPTIONS)(.*?)<!-- end -->", manual, flags=re.DOTALL)
    shown = {(source, name) for source, rows in tables for name in re.findall(r"^\| `(\w+)`", rows, flags=re.MULTILINE)}
    declared = {(source, option.name) for source in options for option in options[source]}

    assert ("rdzv_core.options:HANDLER_OPTIONS", "join_timeout") in shown
    assert not sorted(shown - declared)


def test_variables(manual, options):
    """A variable belongs to an option, or the sources name it."""
    variable = r"\bRDZV_[A-Z0-9_]*[A-Z0-9]\b"
    sources = [
        *ROOT.glob("rdzv_core/**/*.py"),
        *ROOT.glob("plugins/builtin/**/*.py"),
        *ROOT.glob("plugins/*/src/**/*.py"),
    ]
    known = {name for path in sources for name in re.findall(variable, path.read_text())}
    known |= {option.environment_name for table in options.values() for option in table}
    known |= set(map(environment_name, re.findall(r'Option\(\s*name="(\w+)"', manual)))  # of the reader's own plugins
    shown = set(re.findall(variable, manual))

    assert {"RDZV_OVERRIDE", "RDZV_JOIN_TIMEOUT"} <= shown
    assert not sorted(shown - known)


def test_commands(manual, capsys):
    flags: dict[str, set[str]] = {}
    for command, rest in re.findall(
        r"(?:`|\$ |^ *)rdzv (serve [a-z0-9]+|[a-z][a-z-]+)([^`|\n]*)", manual, flags=re.MULTILINE
    ):
        own_words = rest.partition(" -- ")[0]  # `rdzv drill` passes the others on
        flags.setdefault(command, set()).update(re.findall(r" (--?[a-z][a-z-]*)", own_words))
    assert "--all" in flags["list"]

    lost = {}
    for command, shown in flags.items():
        with pytest.raises(SystemExit) as end:
            main([*command.split(), "--help"])
        offered = {*re.findall(r"--?[a-z][a-z-]*", capsys.readouterr().out)}
        if end.value.code or shown - offered:
            lost[command] = shown - offered
    assert not lost
