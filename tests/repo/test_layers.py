"""The import list is the architecture diagram: arrows go down, and within a layer to the left.

The two tables are the law. A module that no table names is an error, so a new file begins with the question
which layer it stands on. See CONTRIBUTING.md for the layers in words.
"""

from __future__ import annotations

import ast
import sys
from collections.abc import Iterator
from dataclasses import dataclass
from graphlib import TopologicalSorter
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]
CORE = ROOT / "rdzv_core"

# Bottom up. A layer has lanes side by side, and a lane has rooms from left to right. A room may import every
# room of the layers below and the rooms to its left in its own lane; lanes have no door between them. A name
# stands for the module or package and all that is in it.
LAYERS: dict[str, tuple[tuple[str, ...], ...]] = {
    "ground": (("kit", "dynamic", "kit.lazy", "compat", "text", "errors", "dynamic.machine", "dynamic.wire"),),
    "contracts": (("endpoint", "options", "events", "backend"),),
    "engine": (("dynamic.engine",),),
    "shell": (
        ("kit.servers",),
        (
            "kit.backoff",
            "kit.forks",
            "kit.limits",
            "kit.interfaces",
            "kit.dialling",
            "kit.tls",
            "kit.tls_errors",
            "kit.stream",
            "kit.http",
            "worker",
            "kit.tcp_store",
            "kit.store_tls",
            "kit.server_store",
            "kit.store_call",
            "kit.key_value",
            "kit.register_coordination",
            "api",
            "dynamic.runtime",
        ),
    ),
    "assembly": (("discovery", "hooks", "registry", "runs"),),
    "doors": (("torchrun",), ("command", "_old")),
}
ROOF = "rdzv_core"
"""``rdzv_core/__init__``: gathers names from every layer but the doors."""

# The three lowest layers import none of these: no thread, no clock, no socket. Contracts may log, and the engine is
# given a seeded Random.
WORLDLY = frozenset({"time", "threading", "socket", "os", "random", "subprocess", "asyncio", "signal"})
PURE = {
    "ground": WORLDLY | {"logging"},
    "contracts": WORLDLY,
    "engine": WORLDLY - {"random"} | {"logging", "datetime", "select", "queue"},
}
# Who may import what is not ours.
FOREIGN: dict[str, frozenset[str]] = {
    "argcomplete": frozenset({"command"}),
    "importlib_metadata": frozenset({"discovery"}),
    "pluggy": frozenset({"hooks"}),
    "rdzv_testing": frozenset({"_old.testing"}),
    "torch": frozenset({"kit.tcp_store", "kit.server_store", "kit.store_call", "torchrun", "worker.training"}),
    "lightning": frozenset({"worker.lightning"}),
    "pytorch_lightning": frozenset({"worker.lightning"}),
    "transformers": frozenset({"worker.huggingface"}),
    "msgspec": frozenset(
        {
            "dynamic.machine",
            "dynamic.wire",
            "dynamic.engine",
            "kit.key_value",
            "kit.register_coordination",
            "runs",
            "command.doctor",
        }
    ),
}
LAZY = {"torch": "kit.tcp_store"}
"""Where a guest is imported inside functions only, so that the rest of the core works without it."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Import:
    """One import statement's target, as written in ``module``."""

    module: str
    target: str
    line: int
    at_top: bool

    def __str__(self) -> str:
        return f"{self.module}:{self.line} imports {self.target}"


def modules() -> dict[str, Path]:
    """Every module of the core by its name inside the package; the roof is ''."""
    found = {}
    for path in sorted(CORE.rglob("*.py")):
        parts = path.relative_to(CORE).with_suffix("").parts
        found[".".join(parts[:-1] if parts[-1] == "__init__" else parts)] = path
    return found


def read_imports(module: str, source: str, *, is_package: bool) -> Iterator[Import]:
    """Read the imports of one module; those only for type checkers are no arrows and are left out."""
    package = [ROOF, *module.split(".")] if module else [ROOF]
    if not is_package:
        package.pop()

    def walk(node: ast.AST, at_top: bool) -> Iterator[Import]:
        for child in ast.iter_child_nodes(node):
            if isinstance(child, ast.If) and ast.unparse(child.test) in {
                "TYPE_CHECKING",
                "typing.TYPE_CHECKING",
            }:
                yield from (found for other in child.orelse for found in walk(other, at_top))
                continue
            if isinstance(child, ast.Import):
                for name in child.names:
                    yield Import(module=module, target=name.name, line=child.lineno, at_top=at_top)
            elif isinstance(child, ast.ImportFrom):
                base = package[: len(package) - child.level + 1] if child.level else []
                stem = ".".join([*base, *([child.module] if child.module else [])])
                for name in child.names:
                    yield Import(module=module, target=f"{stem}.{name.name}", line=child.lineno, at_top=at_top)
            inside = isinstance(child, (ast.FunctionDef, ast.AsyncFunctionDef, ast.Lambda))
            yield from walk(child, at_top and not inside)

    yield from walk(ast.parse(source), True)


def imports_of_core() -> list[Import]:
    return [
        found
        for module, path in modules().items()
        for found in read_imports(module, path.read_text(), is_package=path.name == "__init__.py")
    ]


IMPORTS = imports_of_core()
"""Read while tests are collected: Python 3.11 may fail to parse while another thread formats a traceback."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Room:
    """Where a module stands: how high, in which lane, how far right."""

    name: str
    layer: int
    lane: int
    place: int


ROOMS: dict[str, Room] = {
    name: Room(name=name, layer=height, lane=number, place=place)
    for height, layer in enumerate(LAYERS.values())
    for number, lane in enumerate(layer)
    for place, name in enumerate(lane)
}
TOP = len(LAYERS) - 1


def room_of(module: str) -> Room | None:
    """The room with the most precise name that covers ``module``."""
    parts = module.split(".")
    names = [".".join(parts[:length]) for length in range(len(parts), 0, -1)]
    return next((ROOMS[name] for name in names if name in ROOMS), None)


def module_of(found: Import, known: frozenset[str]) -> str:
    """The module of ours that is imported from."""
    inner = found.target.removeprefix(ROOF).lstrip(".")
    while inner and inner not in known:  # a name inside a module
        inner = inner.rpartition(".")[0]
    return inner


def complaint_about_arrow(found: Import, known: frozenset[str]) -> str | None:
    """Say what is wrong with an import of ours, or None."""
    inner = module_of(found, known)
    target = room_of(inner)
    if found.module == "":
        if target is not None and target.layer == TOP:
            return f"{found}: the roof gathers from every layer but the doors"
        return None
    if not inner:
        return f"{found}: the roof is above every layer; import from where the name lives"
    here = room_of(found.module)
    if here is None or target is None or here == target:
        return None  # a module without a layer has a test of its own
    if here.layer == target.layer and here.lane != target.lane:
        return f"{found}: {here.name} and {target.name} are lanes without a door between them"
    if (here.layer, here.place) < (target.layer, target.place):
        return f"{found}: {target.name} stands above {here.name}, or to its right"
    return None


def complaint_about_foreigner(found: Import) -> str | None:
    """Say what is wrong with an import of somebody else's, or None."""
    top = found.target.partition(".")[0]
    room = room_of(found.module) if found.module else None
    layer = list(LAYERS)[room.layer] if room is not None else ""
    if top in PURE.get(layer, ()):
        return f"{found}: the layer '{layer}' is pure"
    allowed = FOREIGN.get(top)
    if allowed is not None:
        inside = {".".join(found.module.split(".")[:n]) for n in range(1, found.module.count(".") + 2)}
        if not inside & allowed:
            return f"{found}: {top} belongs to {', '.join(sorted(allowed))} alone"
    elif top not in sys.stdlib_module_names and top != ROOF:
        return f"{found}: no layer is open to {top}; if it is to be, FOREIGN says where"
    if found.at_top and LAZY.get(top) == found.module:
        return f"{found}: {top} is imported inside functions only"
    return None


def test_every_module_has_a_layer():
    homeless = [name for name in modules() if name and room_of(name) is None]
    assert not homeless, f"no layer in LAYERS for {homeless}"


def test_imports_go_down_or_left():
    known = frozenset(modules())
    ours = [found for found in IMPORTS if found.target.partition(".")[0] == ROOF]
    assert ours, "no import of ours was read at all"
    complaints = [text for found in ours if (text := complaint_about_arrow(found, known))]
    assert not complaints, "\n".join(complaints)


def test_imports_form_no_circle():
    """Also inside a package, whose modules the tables do not order."""
    known, graph = frozenset(modules()), TopologicalSorter()
    for found in IMPORTS:
        if found.target.partition(".")[0] == ROOF and (target := module_of(found, known)) != found.module:
            graph.add(found.module, target)
    assert len([*graph.static_order()]) > 50


def test_foreign_modules_stay_where_they_belong():
    foreign = [found for found in IMPORTS if found.target.partition(".")[0] != ROOF]
    assert foreign, "no foreign import was read at all"
    complaints = [text for found in foreign if (text := complaint_about_foreigner(found))]
    assert not complaints, "\n".join(complaints)


def test_plugins_see_contracts_but_not_the_protocol():
    """A backend keeps bytes and a token; it cannot peek."""
    closed = ("dynamic",)
    complaints = []
    for path in sorted(ROOT.glob("plugins/*/src/**/*.py")):
        for found in read_imports("", path.read_text(), is_package=True):
            inner = found.target.removeprefix(f"{ROOF}.")
            if inner != found.target and inner.partition(".")[0] in closed:
                complaints.append(f"{path.relative_to(ROOT)}:{found.line} imports {found.target}")
    assert not complaints, "\n".join(complaints)


@pytest.mark.parametrize(
    ("module", "source", "said"),
    [
        ("errors", "from rdzv_core.dynamic.machine import rules", "stands above errors, or to its right"),
        ("dynamic.wire", "from rdzv_core.dynamic import machine", None),
        ("dynamic.machine.decide", "from .register import Register", None),
        ("dynamic.machine.decide", "from ...backend import Token", "stands above dynamic.machine"),
        ("backend", "from rdzv_core import RendezvousError", "the roof is above every layer"),
        ("torchrun.entry", "def f():\n    import rdzv_core.command", "lanes without a door"),
        ("dynamic.machine.decide", "import time", "'ground' is pure"),
        ("dynamic.machine.decide", "if True:\n    from os import path", "'ground' is pure"),
        ("events", "import threading", "'contracts' is pure"),
        ("events", "import logging", None),
        ("dynamic.engine.session", "import socket", "'engine' is pure"),
        ("dynamic.engine.session", "from rdzv_core.dynamic.runtime.clock import Clock", "stands above dynamic.engine"),
        ("kit.tcp_store", "import torch", "inside functions only"),
        ("kit.tcp_store", "def f():\n    import torch", None),
        ("dynamic.engine.session", "def f():\n    import torch", "belongs to kit.server_store"),
        ("dynamic.engine.session", "from rdzv_core.dynamic.engine.session import nobody", None),
        ("registry", "import requests", "no layer is open to requests"),
        ("", "from rdzv_core.torchrun import entry", "every layer but the doors"),
        ("errors", "if TYPE_CHECKING:\n    from rdzv_core.registry import R", None),
    ],
)
def test_the_laws_themselves(module: str, source: str, said: str | None):
    """Each law is seen to fail, on a line that breaks it."""
    known = frozenset({*ROOMS, "dynamic.machine.register"})
    answers = [
        complaint_about_arrow(found, known) if found.target.startswith(ROOF) else complaint_about_foreigner(found)
        for found in read_imports(module, source, is_package=module == "")
    ]
    if said is None:
        assert not any(answers)
    else:
        assert said in str(answers[0])
