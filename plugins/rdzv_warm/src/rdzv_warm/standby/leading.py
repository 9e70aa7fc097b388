"""Which lines of a script may run before its round: imports, and what prepares them."""

from __future__ import annotations

import ast
import re
import sys
from collections.abc import Iterator

from rdzv_warm import guesses


def lines_that_wait(source: bytes) -> set[int]:
    """Return the numbers of the lines that a standby must not run.

    Raises:
        SyntaxError, ValueError: This is no Python source.
    """
    return set(_waiting_lines(ast.parse(source)))


def imported_packages(node: ast.AST, *, in_functions: bool) -> Iterator[str]:
    """Yield the packages that a file imports, without those of Python, and without those only for type checkers.

    Imports inside functions count only with ``in_functions``.
    """
    for module in _modules_imported_by(node):
        package = module.partition(".")[0]
        if package not in sys.stdlib_module_names:
            yield package

    is_for_type_checkers = isinstance(node, ast.If) and ast.unparse(node.test).endswith(guesses.TYPE_CHECKING_FLAG)
    if is_for_type_checkers:
        return
    if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef) and not in_functions:
        return
    for child in ast.iter_child_nodes(node):
        if not isinstance(child, ast.expr):  # an expression holds no import statement
            yield from imported_packages(child, in_functions=in_functions)


def _modules_imported_by(node: ast.AST) -> list[str]:
    """A relative import names no other package."""
    if isinstance(node, ast.Import):
        return [alias.name for alias in node.names]
    if isinstance(node, ast.ImportFrom) and node.module and not node.level:
        return [node.module]
    return []


def _waiting_lines(node: ast.AST) -> Iterator[int]:
    """Yield the lines of each statement below ``node`` that does more than import, or prepare an import."""
    for child in ast.iter_child_nodes(node):
        if isinstance(child, ast.stmt) and not _is_harmless(child):
            decorators = getattr(child, "decorator_list", ())  # they stand above the statement's own line
            first = min(part.lineno for part in (child, *decorators))
            last = child.end_lineno or first
            yield from range(first, last + 1)
        else:
            yield from _waiting_lines(child)


def _is_harmless(statement: ast.stmt) -> bool:
    """Judge a statement without those inside it."""
    if isinstance(statement, ast.If):
        return _only_prepares_imports(statement.test)
    if isinstance(statement, ast.Assign | ast.AnnAssign | ast.Expr):
        return _only_prepares_imports(statement)
    return isinstance(statement, ast.Import | ast.ImportFrom | ast.Try | ast.Pass)


def _only_prepares_imports(node: ast.AST) -> bool:
    callees = (ast.unparse(part.func) for part in ast.walk(node) if isinstance(part, ast.Call))
    return all(re.fullmatch(guesses.PREPARING_CALL, callee) for callee in callees)
