"""Each fact of the runtime has one owner: nobody else writes it, neither from outside nor by inheritance."""

from __future__ import annotations

import ast
from collections.abc import Iterator
from pathlib import Path

import pytest

CORE = Path(__file__).parents[2] / "rdzv_core"
OWNERS = ("dynamic/engine/*.py", "dynamic/runtime/*.py", "kit/key_value.py", "kit/register_coordination/*.py")
PATHS = sorted(path for pattern in OWNERS for path in CORE.glob(pattern))
SOURCES = {str(path.relative_to(CORE)): ast.parse(path.read_text()) for path in PATHS}
CLASSES = {
    node.name
    for tree in SOURCES.values()
    for node in ast.walk(tree)
    if isinstance(node, ast.ClassDef) and any(getattr(part, "name", "") == "__init__" for part in node.body)
}
"""The classes with state of their own; others are values."""


def written_from_outside(tree: ast.AST) -> Iterator[str]:
    """Assignments to an attribute of another object. Errors are signed by whoever raises them."""
    for node in ast.walk(tree):
        targets = node.targets if isinstance(node, ast.Assign) else [getattr(node, "target", None)]
        for target in targets:
            for part in target.elts if isinstance(target, ast.Tuple) else [target]:
                if isinstance(part, ast.Attribute) and ast.unparse(part.value) not in ("self", "error"):
                    yield f"line {part.lineno}: {ast.unparse(part)}"


def heirs(tree: ast.AST) -> Iterator[str]:
    """Classes that inherit state from a class of the runtime."""
    for node in ast.walk(tree):
        if isinstance(node, ast.ClassDef):
            yield from (f"{node.name} inherits from {b.id}" for b in node.bases if getattr(b, "id", "") in CLASSES)


@pytest.mark.parametrize("name", SOURCES)
def test_nobody_writes_what_another_owns(name: str):
    foreign = [found for found in written_from_outside(SOURCES[name]) if "_finalizer" not in found]  # the library's
    assert not foreign, f"{name} writes what another object owns; give that object a method: {foreign}"
    assert not [*heirs(SOURCES[name])]


def test_the_law_itself():
    assert [*written_from_outside(ast.parse("self.a = 1\nself.b.c, d = 2, 3\nerror.e = 4"))] == ["line 2: self.b.c"]
    assert [*heirs(ast.parse("class Other(Session): ...\nclass Plain(Exception): ..."))] == [
        "Other inherits from Session"
    ]
