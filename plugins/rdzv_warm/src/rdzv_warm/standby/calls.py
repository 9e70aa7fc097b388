"""Which calls the user's own modules may make before the round.

Native code raises no audit event, so any function of a library might read a checkpoint unseen. So the user's modules
may call only their own code, which the guards watch too, and the parts of Python that :mod:`effects` can watch.
"""

from __future__ import annotations

import ast
import sys
from collections import ChainMap, defaultdict
from inspect import getattr_static
from types import BuiltinFunctionType, FrameType, FunctionType, MethodDescriptorType, MethodType, ModuleType

from rdzv_warm import guesses
from rdzv_warm.standby.ownership import is_own

_LONGEST_CALLEE = 80
"""So many characters of a call go into the log."""

_UNKNOWN = object()


class Calls:
    """What the lines of one file call."""

    def __init__(self, tree: ast.AST) -> None:
        self._callees: dict[tuple[int, bool], list[ast.expr]] = defaultdict(list)
        """The expressions that are called, by line and by whether they are in a lambda, which has its own frame."""
        self._collect(tree, is_lambda=False)

        self._in_functions: set[ast.AST] = set()
        """All nodes in the bodies of functions."""
        for node in ast.walk(tree):
            if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef):
                for statement in node.body:
                    self._in_functions.update(ast.walk(statement))

        self._top_classes: set[int] = set()
        """The first lines of the classes that are in no function."""
        for node in ast.walk(tree):
            if isinstance(node, ast.ClassDef) and node not in self._in_functions:
                decorator_lines = [decorator.lineno for decorator in node.decorator_list]
                self._top_classes.add(min([node.lineno, *decorator_lines]))

    def find_unsafe_call(self, frame: FrameType) -> str | None:
        """Return the text of a call in the next line of ``frame`` that must not run before the round; None if none.

        That is any call which is not known to be harmless: it might read a checkpoint unseen.
        """
        code = frame.f_code
        is_lambda = code.co_name == "<lambda>"
        callees = self._callees.get((frame.f_lineno, is_lambda), ())

        # A module or a class that runs the line "def f(): g()" does not call g.
        is_module_or_class_body = code.co_name == "<module>" or code.co_firstlineno in self._top_classes
        if is_module_or_class_body:
            callees = [callee for callee in callees if callee not in self._in_functions]

        for callee in callees:
            if not _may_call(callee, frame):
                return ast.unparse(callee)[-_LONGEST_CALLEE:]  # the end has the function's name
        return None

    def _collect(self, node: ast.AST, *, is_lambda: bool) -> None:
        """Record each call in ``node`` and below it, under the lines that it covers.

        ``is_lambda`` says that ``node`` is in the body of a lambda, whose calls run in a frame of their own.
        """
        if isinstance(node, ast.Call):
            self._add(node.func, spanning=node, is_lambda=is_lambda)
        for decorator in getattr(node, "decorator_list", ()):
            if not isinstance(decorator, ast.Call):  # "@name" is a call too
                self._add(decorator, spanning=decorator, is_lambda=is_lambda)

        for child in ast.iter_child_nodes(node):
            is_body_of_lambda = isinstance(node, ast.Lambda) and child is node.body
            self._collect(child, is_lambda=is_lambda or is_body_of_lambda)

    def _add(self, callee: ast.expr, *, spanning: ast.expr, is_lambda: bool) -> None:
        """A call that spans several lines counts for each of them."""
        for line in range(spanning.lineno, (spanning.end_lineno or spanning.lineno) + 1):
            self._callees[line, is_lambda].append(callee)


def _may_call(callee: ast.expr, frame: FrameType) -> bool:
    """Whether the expression ``callee`` is harmless to call, with the values that its names have in ``frame``."""
    # Split "root.a.b" into its root and its attributes.
    root = callee
    attributes: list[str] = []
    while isinstance(root, ast.Attribute):
        attributes.insert(0, root.attr)
        root = root.value

    names = ChainMap(frame.f_locals, frame.f_globals, frame.f_builtins)
    if not isinstance(root, ast.Name) or root.id not in names:
        # The object is not known before the line runs, so only the name of the method can tell.
        return bool(attributes) and attributes[-1] in guesses.HARMLESS_METHODS

    target = names[root.id]
    for attribute in attributes:
        target = getattr_static(target, attribute, _UNKNOWN)  # runs no property of the program
    return _is_harmless(target)


def _is_harmless(callee: object) -> bool:
    """Whether a call of this object does nothing that the guards could miss.

    It compares with ``is`` and ``type()``, because ``==`` and ``isinstance()`` could run code of the program.
    """
    if any(callee is function for function in guesses.HARMLESS_FUNCTIONS):  # such as os.getcwd
        return True
    if any(callee is function for function in guesses.CALL_OTHER_CODE):  # such as map, which may call any function
        return False

    # A method is as harmless as its function, or as its native class.
    kind = type(callee)
    if kind in (MethodType, staticmethod, classmethod):
        return _is_harmless(getattr(callee, "__func__", None))
    if kind is MethodDescriptorType:
        return _is_harmless(getattr(callee, "__objclass__", None))

    if type(callee) is FunctionType:
        return _is_watched(callee.__globals__)
    if type(callee) is BuiltinFunctionType:
        owner = callee.__self__  # its module, or the object whose method it is
        return _is_listed(owner.__name__) if type(owner) is ModuleType else _is_harmless(type(owner))

    # A class is harmless if all its bases are, because its call may run their code. Other callable objects must wait.
    if not issubclass(kind, type):
        return False
    return all(map(_is_harmless_class, getattr(callee, "__mro__", ())))


def _is_harmless_class(kind: type) -> bool:
    """A class that is written in Rust may claim to be of ``builtins``."""
    names = getattr(sys.modules.get(kind.__module__), "__dict__", {})
    return _is_watched(names) and (kind.__module__ != "builtins" or names.get(kind.__name__) is kind)


def _is_watched(names: dict[str, object]) -> bool:
    """Whether the guards see all that the module with these globals does."""
    module = str(names.get("__name__"))
    file = names.get("__file__")
    return _is_listed(module) or (isinstance(file, str) and is_own(module, file))


def _is_listed(module: str) -> bool:
    return module.partition(".")[0] in guesses.HARMLESS_PACKAGES or module in guesses.HARMLESS_MODULES
