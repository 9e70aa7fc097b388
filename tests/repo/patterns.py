"""Finds the regular expressions in the source, each with the methods that are called on it."""

from __future__ import annotations

import ast
import importlib
import re
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

ROOT = Path(__file__).parents[2]

POSITION_OF_FLAGS = {
    "compile": 1,
    **dict.fromkeys(("match", "fullmatch", "search", "findall", "finditer"), 2),
    "split": 3,
    **dict.fromkeys(("sub", "subn"), 4),
}
"""The functions of ``re`` that take a pattern."""


class Use(NamedTuple):
    module: str
    line: int
    pattern: re.Pattern[Any] | None
    """None if it is built from local variables."""
    method: str
    """``match``, ``fullmatch``, or ``finditer`` for all methods that search."""


def uses_in_product() -> Iterator[Use]:
    for folder in (ROOT, ROOT / "plugins/builtin", *sorted(ROOT.glob("plugins/*/src"))):
        for file in sorted([*folder.glob("rdzv_*.py"), *folder.glob("rdzv_*/**/*.py")]):
            module = ".".join(file.relative_to(folder).with_suffix("").parts).removesuffix(".__init__")
            yield from uses_in(file.read_text(encoding="utf-8"), module, partial(_globals_of, module))


def uses_in(source: str, module: str, load_globals: Callable[[], dict[str, Any]]) -> Iterator[Use]:
    """Yield the uses in one module. Its globals are loaded only if it has a pattern."""
    nodes = list(ast.walk(ast.parse(source)))
    for call in filter(_is_call_of_re, nodes):
        is_local = isinstance(call.args[0], ast.Name) and call.args[0].id.islower()  # its module may need a trainer
        pattern = None if is_local else _compile(call, load_globals())
        methods = {method if method in ("match", "fullmatch") else "finditer" for method in _methods(call, nodes)}
        for method in sorted(methods):
            yield Use(module, call.lineno, pattern, method)


def _globals_of(module: str) -> dict[str, Any]:
    return vars(importlib.import_module(module))


def _is_call_of_re(node: ast.AST) -> bool:
    if not isinstance(node, ast.Call) or not isinstance(node.func, ast.Attribute):
        return False
    return node.func.attr in POSITION_OF_FLAGS and ast.unparse(node.func.value) == "re"


def _compile(call: ast.Call, names: dict[str, Any]) -> re.Pattern[Any] | None:
    """Evaluate the call's pattern and flags, so that a pattern may be composed of the module's constants."""
    flags = call.args[POSITION_OF_FLAGS[call.func.attr] :]
    flags += [keyword.value for keyword in call.keywords if keyword.arg == "flags"]
    try:
        arguments = [eval(ast.unparse(argument), names) for argument in (call.args[0], *flags)]
    except NameError:
        return None
    return re.compile(*arguments)


def _methods(call: ast.Call, nodes: list[ast.AST]) -> set[str]:
    """Return the methods that the module calls on the pattern of ``call``."""
    if call.func.attr != "compile":
        return {call.func.attr}

    names = [ast.unparse(node.targets[0]) for node in nodes if isinstance(node, ast.Assign) and node.value is call]
    mentions = [node for node in nodes if isinstance(node, ast.Name) and node.id in names]
    reads = [node for node in mentions if isinstance(node.ctx, ast.Load)]
    attributes = [node.attr for node in nodes if isinstance(node, ast.Attribute) and node.value in reads]

    # A pattern that is passed on may be used in any way, and a search is the slowest.
    is_passed_on = not reads or len(attributes) < len(reads)
    if is_passed_on:
        return {"search"}
    return set(attributes) - {"pattern"}
