"""Finds the references to a function that modules have kept, such as by ``from os import stat``.

A guard that replaced the function only in its own module would miss their calls. Python's own modules keep such
references too.
"""

from __future__ import annotations

import sys
from collections.abc import Iterable, Iterator
from types import ModuleType
from typing import NamedTuple


class Reference(NamedTuple):
    """An attribute of a module or a class."""

    owner: object
    name: str
    function: object


def find_references(functions: Iterable[object]) -> list[Reference]:
    """Return each attribute of an imported module or class that holds one of these functions."""
    wanted = set(map(id, functions))  # a comparison of the values would run their code
    references = []
    for owner in _modules_and_classes():
        for name, value in list(vars(owner).items()):
            stored = value.__func__ if type(value) is staticmethod else value
            if id(stored) in wanted:
                references.append(Reference(owner, name, stored))
    return references


def _modules_and_classes() -> Iterator[object]:
    """It uses ``type()``, because a lazy module or a proxy would run code for ``isinstance()``."""
    for name, module in list(sys.modules.items()):
        # The import system calls posix.stat() for each module. Its searches are watched in another way.
        if type(module) is not ModuleType or name == "posix":
            continue
        yield module
        yield from [value for value in vars(module).values() if issubclass(type(value), type)]
