"""The rows of the tables in ``test_option_wiring.py``. Each types one option, and looks where it arrives."""

from __future__ import annotations

import os
import re
import shlex
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from operator import attrgetter
from pathlib import Path
from types import ModuleType
from typing import Any
from unittest import mock

from rdzv_core.options import HANDLER_OPTIONS, environment_name

OPTIONS = {option.name: option for option in HANDLER_OPTIONS}


@dataclass(frozen=True)
class Row:
    """With ``typed``, the ``place`` has the ``expected`` value. Without it, the place has a different one."""

    typed: str
    """``option=value`` as in ``--rdzv-conf``, ``VARIABLE=value``, or ``--flag=value``."""
    place: str | Callable[[Any], Any]
    """An attribute such as ``policy.last_call_seconds``, or a function."""
    expected: Any
    given: str = ""
    """More words, which are typed in both cases."""

    def __str__(self) -> str:
        return f"{self.given} {self.typed}".strip()

    @property
    def name(self) -> str:
        return self.typed.partition("=")[0]

    def spellings(self) -> list[str]:
        """An option of the handler is also typed under its aliases, and as each of its variables."""
        if (option := OPTIONS.get(self.name)) is None:
            return [self.typed]
        names = [option.name, *option.aliases]
        names += [*map(environment_name, names), *option.also_from]
        return [name + self.typed.removeprefix(self.name) for name in names]

    def check(self, run: Callable[[str, Callable[[Any], Any]], Any]) -> None:
        """``run(line, look)`` types the line, and returns what ``look`` finds."""
        look = attrgetter(self.place) if isinstance(self.place, str) else self.place
        for typed in self.spellings():
            found = run(f"{self.given} {typed}", look)
            assert found == self.expected, f"{typed} does not arrive: expected {self.expected!r}, found {found!r}."
        assert run(self.given, look) != self.expected, f"The result is {self.expected!r} even without {self.typed}."


@contextmanager
def shell(line: str) -> Iterator[list[str]]:
    """Set the variables of a line, and yield its other words. Restore the whole environment afterwards."""
    words = shlex.split(line)
    variables = [word for word in words if re.match(r"[A-Z_]+=", word)]
    with mock.patch.dict(os.environ, [word.split("=", 1) for word in variables]):
        yield [word for word in words if word not in variables]


def options_read_by(package: ModuleType) -> set[str]:
    """The options of the handler that the sources of a package read by name."""
    sources = "".join(path.read_text(encoding="utf-8") for path in Path(package.__file__).parent.rglob("*.py"))
    return OPTIONS.keys() & re.findall(r'(?:options|values)\["(\w+)"\]', sources)


def require_rows(names: Iterable[str], present: Iterable[str], table: str, file: str) -> None:
    missing = sorted({*names} - {*present})
    assert not missing, f"Add a row for {', '.join(missing)} to {table} in {file}."
