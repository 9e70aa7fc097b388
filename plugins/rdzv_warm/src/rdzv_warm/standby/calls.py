"""Which calls the user's own modules may make before the round.

Native code raises no audit event, so any function of a library might read a checkpoint unseen. Such a module may call
only its own code, which is watched in the same way, and the parts of Python that :mod:`effects` can watch.
"""

from __future__ import annotations

import ast
import os
import sys
from collections import ChainMap, defaultdict
from functools import reduce
from inspect import getattr_static
from types import BuiltinFunctionType, FrameType, FunctionType, MethodDescriptorType, MethodType, ModuleType

from rdzv_warm.standby.sources import is_own

_HARMLESS_PACKAGES = frozenset(
    {"abc", "builtins", "collections", "contextlib", "copy", "dataclasses", "enum", "functools", "genericpath"}
    | {"importlib", "logging", "math", "os", "pathlib", "posixpath", "re", "sys", "textwrap", "types", "typing"}
    | {"warnings", "_warnings", "packaging", "typing_extensions", "rdzv_warm"}
)
_HARMLESS_MODULES = frozenset({"dotenv.main", "torch.autograd.grad_mode", "torch.utils._contextlib"})
_HARMLESS_FUNCTIONS = (os.getcwd, os.fspath, os.cpu_count)
_CALL_OTHERS = (map, filter, eval, exec)
_PLAIN_METHODS = frozenset(
    {name for name in dir(str) if not name.startswith("_")} | {"resolve", "absolute", "setLevel"}
)
"""They may be called on a value that is not known before the line runs."""

_UNKNOWN = object()


class Calls:
    """What the lines of one file call."""

    def __init__(self, tree: ast.AST) -> None:
        self._callees: dict[tuple[int, bool], list[ast.expr]] = defaultdict(list)
        """By line, and by whether they are in a lambda."""
        self._collect(tree, is_lambda=False)
        functions = (node for node in ast.walk(tree) if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef))
        self._in_functions = {part for node in functions for line in node.body for part in ast.walk(line)}
        classes = (node for node in ast.walk(tree) if isinstance(node, ast.ClassDef) and node not in self._in_functions)
        self._top_classes = {min([node.lineno, *(one.lineno for one in node.decorator_list)]) for node in classes}
        """The first lines of the classes that are in no function."""

    def find_doubt(self, frame: FrameType) -> str | None:
        """Return what the line that ``frame`` is about to run calls, if it must wait."""
        callees = self._callees.get((frame.f_lineno, frame.f_code.co_name == "<lambda>"), ())
        if frame.f_code.co_name == "<module>" or frame.f_code.co_firstlineno in self._top_classes:
            callees = [callee for callee in callees if callee not in self._in_functions]  # as in "def f(): g()"
        return next((ast.unparse(callee)[-80:] for callee in callees if not _may_call(callee, frame)), None)

    def _collect(self, node: ast.AST, *, is_lambda: bool) -> None:
        calls = [(node, node.func)] if isinstance(node, ast.Call) else []
        decorators = [(part, part) for part in getattr(node, "decorator_list", ()) if not isinstance(part, ast.Call)]
        for whole, callee in (*calls, *decorators):
            for line in range(whole.lineno, (whole.end_lineno or whole.lineno) + 1):
                self._callees[line, is_lambda].append(callee)
        for child in ast.iter_child_nodes(node):
            self._collect(child, is_lambda=is_lambda or (isinstance(node, ast.Lambda) and child is node.body))


def _may_call(callee: ast.expr, frame: FrameType) -> bool:
    attributes: list[str] = []
    while isinstance(callee, ast.Attribute):
        attributes.insert(0, callee.attr)
        callee = callee.value
    names = ChainMap(frame.f_locals, frame.f_globals, frame.f_builtins)
    if not isinstance(callee, ast.Name) or callee.id not in names:
        return bool(attributes) and attributes[-1] in _PLAIN_METHODS
    return _is_harmless(reduce(lambda owner, name: getattr_static(owner, name, _UNKNOWN), attributes, names[callee.id]))


def _is_harmless(callee: object) -> bool:
    """Runs no code of the program, as ``isinstance()`` might."""
    kind = type(callee)
    if any(callee is known for known in (*_CALL_OTHERS, *_HARMLESS_FUNCTIONS)):
        return any(callee is known for known in _HARMLESS_FUNCTIONS)
    if kind in (MethodType, staticmethod, classmethod):
        return _is_harmless(getattr(callee, "__func__", None))
    if kind is MethodDescriptorType:
        return _is_harmless(getattr(callee, "__objclass__", None))
    if type(callee) is FunctionType:
        return _is_watched(callee.__globals__)
    if type(callee) is BuiltinFunctionType:
        owner = callee.__self__
        return _is_listed(owner.__name__) if type(owner) is ModuleType else _is_harmless(type(owner))
    return issubclass(kind, type) and all(map(_is_harmless_class, getattr(callee, "__mro__", ())))


def _is_harmless_class(kind: type) -> bool:
    """A class that is written in Rust may claim to be of ``builtins``."""
    names = getattr(sys.modules.get(kind.__module__), "__dict__", {})
    return _is_watched(names) and (kind.__module__ != "builtins" or names.get(kind.__name__) is kind)


def _is_watched(names: dict[str, object]) -> bool:
    module, file = str(names.get("__name__")), names.get("__file__")
    return _is_listed(module) or (isinstance(file, str) and is_own(module, file))


def _is_listed(module: str) -> bool:
    return module.partition(".")[0] in _HARMLESS_PACKAGES or module in _HARMLESS_MODULES
