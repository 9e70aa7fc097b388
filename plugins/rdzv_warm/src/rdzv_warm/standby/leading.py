"""Which lines of a script may run before its round: imports, and what prepares them."""

from __future__ import annotations

import ast
import re
import sys
from collections.abc import Iterator

_HARMLESS_CALL = re.compile(
    r"(os\.environ|os\.path|sys\.path|warnings)\.\w+|os\.getenv|logging\.getLogger|matplotlib\.use|int|str"
    r"|(dotenv\.)?(load|find)_dotenv"
    r"|(pathlib\.)?Path(\(__file__\)[\w.]*\.(resolve|absolute))?"
)


def lines_that_wait(source: bytes) -> set[int]:
    """Return the numbers of the lines that a standby must not run.

    Raises:
        SyntaxError, ValueError: This is no Python source.
    """
    return set(_lines(ast.parse(source)))


def imported_packages(node: ast.AST, *, in_functions: bool) -> Iterator[str]:
    """Yield the packages that a file imports, without those of Python, and those only for type checkers."""
    names = [alias.name for alias in node.names] if isinstance(node, ast.Import) else []
    if isinstance(node, ast.ImportFrom) and node.module and not node.level:
        names = [node.module]
    yield from (package for name in names if (package := name.partition(".")[0]) not in sys.stdlib_module_names)
    is_for_types = isinstance(node, ast.If) and ast.unparse(node.test).endswith("TYPE_CHECKING")
    if not is_for_types and (in_functions or not isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef)):
        for child in ast.iter_child_nodes(node):
            if not isinstance(child, ast.expr):
                yield from imported_packages(child, in_functions=in_functions)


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
