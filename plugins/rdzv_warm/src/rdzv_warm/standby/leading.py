"""Which lines of a script may run before its round: imports, and what prepares them."""

from __future__ import annotations

import ast
import re
from collections.abc import Iterator

_HARMLESS_CALL = re.compile(
    r"(os\.environ|os\.path|sys\.path|warnings)\.\w+|os\.getenv|logging\.getLogger|matplotlib\.use|int|str"
    r"|(pathlib\.)?Path(\(__file__\)[\w.]*\.(resolve|absolute))?"
)


def lines_that_wait(source: bytes) -> set[int]:
    """Return the numbers of the lines that a standby must not run.

    Raises:
        SyntaxError, ValueError: This is no Python source.
    """
    return set(_lines(ast.parse(source)))


def _lines(node: ast.AST) -> Iterator[int]:
    for child in ast.iter_child_nodes(node):
        if isinstance(child, ast.stmt) and not _is_harmless(child):
            first = min(part.lineno for part in (child, *getattr(child, "decorator_list", ())))
            yield from range(first, (child.end_lineno or first) + 1)
        else:
            yield from _lines(child)


def _is_harmless(statement: ast.stmt) -> bool:
    """Judge a statement without those inside it."""
    if isinstance(statement, ast.Assign | ast.AnnAssign | ast.Expr | ast.If):
        parts = ast.walk(statement.test if isinstance(statement, ast.If) else statement)
        return all(_HARMLESS_CALL.fullmatch(ast.unparse(part.func)) for part in parts if isinstance(part, ast.Call))
    return isinstance(statement, ast.Import | ast.ImportFrom | ast.Try | ast.Pass)
