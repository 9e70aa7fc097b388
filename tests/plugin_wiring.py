"""What the tables of the separate plugins need besides :mod:`tests.wiring`.

A row types a positional argument with its name, as in ``run=job-7``.
"""

from __future__ import annotations

import re
import runpy
import sys
from argparse import ArgumentParser
from collections.abc import Callable, Iterable
from contextlib import redirect_stdout, suppress
from importlib.util import find_spec
from io import StringIO
from types import ModuleType
from typing import Any
from unittest.mock import patch

from rdzv_core.options import Option
from tests.wiring import Row, require_rows, shell

Main = Callable[[list[str]], object]


def check_option(row: Row, start: Callable[[dict[str, str]], Any] = dict) -> None:
    """``start`` gets the options as texts, as from ``--rdzv-conf``. The row looks at what it returns."""
    _check(row, lambda words: start(dict(word.split("=", 1) for word in words)))


def check_flag(row: Row, start: Main = list) -> None:
    """``start`` gets the command line. The row looks at what it returns."""
    _check(row, lambda words: start([re.sub(r"^\w+=", "", word) for word in words]))


def _check(row: Row, start: Main) -> None:
    def run(line: str, look: Callable[[Any], Any]) -> Any:
        with shell(line) as words:
            try:
                return look(start(words))
            except (ValueError, SystemExit) as refusal:  # the result if a required option is not typed
                return refusal

    row.check(run)


def run_module(name: str, arguments: list[str]) -> None:
    """Run ``python -m NAME`` in this process."""
    with patch.object(sys, "argv", [name, *arguments]):
        runpy.run_path(find_spec(name).origin, run_name="__main__")


def printed(main: Main, arguments: list[str]) -> str:
    """Run a program, and return its standard output."""
    with redirect_stdout(StringIO()) as output:
        main(arguments)
    return output.getvalue()


class _Reached(BaseException):
    """No ``except Exception`` of the product catches it."""


def first_call(target: str, action: Callable[..., object], *arguments: object) -> Any:
    """Run ``action`` until it calls ``target``, which does not run.

    Return that call, with its ``args`` and ``kwargs``; None if there is none.
    """
    with patch(target, side_effect=_Reached) as called, suppress(_Reached):
        action(*arguments)
    return called.call_args


def options_of(module: ModuleType) -> set[str]:
    """Return the names of the options that a module declares, alone or in tuples."""
    groups = [value if isinstance(value, tuple | list) else [value] for value in vars(module).values()]
    return {one.name for group in groups for one in group if isinstance(one, Option)}


def flags_of(main: Main, *command: str) -> set[str]:
    """Return the flags and positional arguments of the parser that answers ``--help``."""
    with patch.object(ArgumentParser, "print_help", autospec=True) as print_help, suppress(SystemExit):
        main([*command, "--help"])
    (parser,) = print_help.call_args.args
    return {max(one.option_strings, key=len, default=one.dest) for one in parser._actions} - {"--help"}


def check_table(rows: Iterable[Row], names: set[str], file: str) -> None:
    """Fail if one of these options or flags has no row."""
    assert names, "No option or flag was found."
    require_rows(names, [row.name for row in rows], "its table", file)
