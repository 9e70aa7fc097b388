"""Reads the source of code that goes through ``os.environ``, to prove that it need not wait for the round.

Two forms of code may go on: a loop over ``items()`` that first tests each name, and a function that copies the
environment and only looks up names in the copy. Code that these functions do not recognise has to wait.
"""

from __future__ import annotations

import ast
import re
from collections import ChainMap
from collections.abc import Callable, Iterator
from copy import copy
from functools import cache
from inspect import CO_OPTIMIZED, getattr_static
from pathlib import Path
from types import FrameType
from typing import Any, NamedTuple

_TEST_METHODS = frozenset(
    {name for name in dir(str) if not name.startswith(("_", "format"))} | {"match", "search", "fullmatch", "decode"}
)
"""A test may use these methods of strings and regular expressions. ``format()`` could reach any attribute."""

_TEST_FUNCTIONS = (re, any, all, len, tuple)
_LOOKUPS = frozenset({"get", "keys", "pop", "setdefault"})
_SEE_ALL_VARIABLES = frozenset({"locals", "vars", "eval", "exec"})
_UNKNOWN = object()


class NameTest(NamedTuple):
    """The condition with which a loop over ``os.environ.items()`` begins. It skips each variable that fails it."""

    test: ast.expr
    name: str
    """The loop's variable for the name of the item."""
    value: str
    """The one for its value."""

    def bind(self, frame: FrameType) -> Callable[[Any], bool]:
        """Return a function that says whether the loop in ``frame`` may use the environment variable with a given name.

        The function evaluates the loop's test with only plain data and a few known functions, so that no code of the
        program runs. If the test needs anything else, the evaluation fails, and the answer is yes.
        """
        code = compile(ast.fix_missing_locations(ast.Expression(self.test)), "<test of a name>", "eval")

        # The item's value stays undefined, so a test that reads it fails.
        variables = [node for node in ast.walk(self.test) if isinstance(node, ast.Name)]
        found = {node.id: _resolve(node, frame) for node in variables if node.id != self.value}
        # Copy the data, because the test may run again when the program has changed it.
        known = {name: copy(value) for name, value in found.items() if _is_plain(value)}
        for variable, value in found.items():
            if any(value is function for function in _TEST_FUNCTIONS):
                known[variable] = value

        def may_use(name: object) -> bool:
            try:
                return bool(eval(code, {**known, self.name: name, "__builtins__": {}}))  # noqa: S307
            except Exception:
                return True

        return may_use


def find_name_test(frame: FrameType, environ: object) -> NameTest | None:
    """If ``frame`` calls ``environ.items()`` for a loop that first tests each name, return that test."""
    nodes = _nodes_at(frame.f_code.co_filename, frame.f_lineno)
    methods = [node for node in nodes if isinstance(node, ast.Attribute) and node.attr == "items"]
    if len(methods) != 1:  # the frame does not tell which of several calls it makes
        return None
    [items] = methods
    if _resolve(items.value, frame) is not environ:
        return None

    # Find the loop that iterates over exactly this call.
    for node in nodes:
        # The loops of a comprehension are not among the nodes, because they have no line numbers.
        for loop in getattr(node, "generators", [node]):
            match loop:
                case ast.For(iter=ast.Call(func=method)) | ast.comprehension(iter=ast.Call(func=method)):
                    if method is items:
                        return _read_test(loop)
    return None


def find_private_copy(frame: FrameType, environ: object) -> str | None:
    """If ``frame`` copies ``environ`` into a local variable in which it only looks up names, return that variable."""
    code = frame.f_code
    nodes = _nodes_at(code.co_filename, frame.f_lineno)
    functions = [node for node in nodes if isinstance(node, ast.FunctionDef) and node.name == code.co_name]
    is_function = bool(code.co_flags & CO_OPTIMIZED)  # the code of a module or a class body lacks this flag
    if not functions or not is_function:  # other code can see the variables of a module or a class
        return None

    statements = [node for node in nodes if isinstance(node, ast.stmt) and node.lineno == frame.f_lineno]
    match statements:
        case [ast.Assign(targets=[ast.Name(id=variable)], value=value)]:  # the line is only "variable = value"
            is_private = variable in code.co_varnames and variable not in code.co_cellvars  # no closure has it
            function = functions[-1]  # the innermost one with this name
            is_private_copy = is_private and _is_copy(value, frame, environ)
            if is_private_copy and _only_looks_up(function, variable, value):
                return variable
    return None


def _read_test(loop: ast.For | ast.comprehension) -> NameTest | None:
    """Return the test that a loop over ``items()`` begins with; None if it has none that is safe to evaluate."""
    conditions = _conditions_of(loop)
    if not conditions:
        return None
    test = ast.BoolOp(ast.And(), [ast.Constant(value=True), *conditions])  # "and" needs at least two operands
    if not all(map(_changes_nothing, ast.walk(test))):  # NameTest.bind() evaluates it, which must have no side effect
        return None

    match loop.target:
        case ast.Tuple(elts=[ast.Name(id=name), ast.Name(id=value)]) if name != value:  # for name, value in ...
            return NameTest(test, name, value)
    return None


def _conditions_of(loop: ast.For | ast.comprehension) -> list[ast.expr]:
    """Return what must hold before a loop does anything with an item."""
    if isinstance(loop, ast.comprehension):
        return loop.ifs
    match loop.body:
        case [ast.If(test=test, body=[ast.Continue()]), *_]:  # it begins with "if test: continue"
            return [ast.UnaryOp(ast.Not(), test)]
        case [ast.If(test=test, orelse=[])]:  # all of it is under "if test:"
            return [test]
    return []


def _changes_nothing(node: ast.AST) -> bool:
    if isinstance(node, ast.Attribute):
        return node.attr in _TEST_METHODS
    return not isinstance(node, ast.NamedExpr | ast.Await | ast.Yield | ast.YieldFrom)


def _is_plain(value: Any) -> bool:
    """Whether a value is only data. A subclass could run code of the program."""
    if type(value) in (tuple, list, set, frozenset, dict):
        parts = [*value, *value.values()] if type(value) is dict else value
        return all(type(part) in (str, bytes, int) for part in parts)
    return type(value) in (str, bytes, int, re.Pattern)


def _is_copy(value: ast.expr, frame: FrameType, environ: object) -> bool:
    match value:
        case ast.Call(func=ast.Attribute(value=source, attr="copy"), args=[], keywords=[]):  # environ.copy()
            return _resolve(source, frame) is environ
        case ast.Call(func=function, args=[source], keywords=[]):  # dict(environ)
            return _resolve(function, frame) is dict and _resolve(source, frame) is environ
        case ast.Dict(keys=[None], values=[source]):  # {**environ}
            return _resolve(source, frame) is environ
    return False


def _only_looks_up(function: ast.FunctionDef, variable: str, copying: ast.expr) -> bool:
    """Whether ``function`` reads values from the dictionary in ``variable`` only by their key, and never passes it on.

    ``copying`` is the expression that has made this copy of the environment, such as ``os.environ.copy()``.
    """
    allowed = {*ast.walk(copying), *_looked_into(function)}
    for node in ast.walk(function):
        match node:
            case ast.AugAssign(target=ast.Name(id=name)) if name == variable:  # "|=" passes it to other code
                return False
            case ast.Name(id=name, ctx=ast.Load()):
                if name in _SEE_ALL_VARIABLES or (name == variable and node not in allowed):
                    return False
    return True


def _looked_into(function: ast.FunctionDef) -> Iterator[ast.expr]:
    """Yield each ``x`` in ``x[name]``, ``for name in x``, ``name in x``, ``x.get(name)`` and the like."""
    for node in ast.walk(function):
        match node:
            case ast.Subscript(value=mapping) | ast.For(iter=mapping) | ast.comprehension(iter=mapping):
                yield mapping
            case ast.Compare(ops=[ast.In() | ast.NotIn()], comparators=[mapping]):
                yield mapping
            case ast.Call(func=ast.Attribute(value=mapping, attr=method)) if method in _LOOKUPS:
                yield mapping


def _resolve(node: ast.expr, frame: FrameType) -> object:
    """Return the value of a dotted name, without running code of the program."""
    if isinstance(node, ast.Attribute):
        return getattr_static(_resolve(node.value, frame), node.attr, _UNKNOWN)
    names = ChainMap(frame.f_locals, frame.f_globals, frame.f_builtins)
    return names.get(node.id, _UNKNOWN) if isinstance(node, ast.Name) else _UNKNOWN


@cache
def _nodes_at(file: str, line: int) -> list[ast.AST]:
    """Return the statements and expressions that span a line, the outer ones first; none if there is no source."""
    try:
        tree = ast.parse(Path(file).read_bytes())
    except OSError, SyntaxError, ValueError:
        return []
    placed = (node for node in ast.walk(tree) if isinstance(node, ast.stmt | ast.expr))
    return [node for node in placed if node.lineno <= line <= (node.end_lineno or node.lineno)]
