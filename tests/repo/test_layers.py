"""Who may import what. CONTRIBUTING.md describes the parts."""

from __future__ import annotations

import ast
import sys
from collections.abc import Iterable, Iterator
from graphlib import TopologicalSorter

import pytest

from tests.repo.public import CONTRACT, CORE, FILES, NAMES

PARTS = (
    ("_old", "tokens"),
    CONTRACT,
    ("kit", "worker"),
    ("dynamic.machine", "dynamic.wire", "dynamic.history"),
    ("dynamic.engine",),
    ("dynamic",),
    ("runs",),
    ("torchrun.rules", "torchrun.proc", "torchrun.log"),
    ("torchrun.private_torch",),
    ("torchrun.launch", "torchrun.barriers"),
    ("torchrun.watchers",),
    ("torchrun.sampling",),
    ("torchrun.supervisor",),
    ("torchrun",),
    ("command",),
    ("",),  # rdzv_core itself gathers names from the others
)
"""A module imports from its own line and from earlier ones. A name includes all that is below it."""

WORLD = {"time", "threading", "socket", "os", "subprocess", "asyncio", "signal", "select", "queue"}
PURE = {
    ("text", "tokens", "errors", "dynamic.machine", "dynamic.wire", "torchrun.rules"): WORLD | {"random", "logging"},
    ("endpoint", "options", "events", "backend", "dynamic.history"): WORLD | {"random"},
    ("torchrun.watchers",): WORLD | {"random", "pathlib", "linecache", "datetime"},
    ("dynamic.engine",): WORLD | {"logging", "datetime"},  # it is given a seeded Random
}
IMPURE = ("kit", "torchrun.proc", "torchrun.private_torch")
"""Modules without threads, clocks and sockets, and what they must not import."""

LIBRARIES = {
    "argcomplete": ("command",),
    "httptools": ("kit.http",),
    "importlib_metadata": ("discovery", "_old.commands"),
    "lightning": ("worker.lightning",),
    "msgspec": (
        "kit",
        "dynamic",
        "torchrun.rules",
        "torchrun.launch",
        "torchrun.watchers",
        "torchrun.sampling",
        "runs",
        "command",
    ),
    "pluggy": ("hooks",),
    "pytorch_lightning": ("worker.lightning",),
    "rdzv_testing": ("_old.testing",),
    "torch": ("kit.tcp_store", "kit.server_store", "kit.store_call", "torchrun", "worker.training"),
    "transformers": ("worker.huggingface",),
}
"""Where each library may be imported."""


def read_imports(node: ast.AST) -> Iterator[str]:
    """Each imported name with its module, also in functions; not those only for type checkers."""
    if isinstance(node, ast.Import):
        yield from (alias.name for alias in node.names)
    elif isinstance(node, ast.ImportFrom):
        yield from (f"{'.' * node.level}{node.module}.{alias.name}" for alias in node.names)
    is_for_types = isinstance(node, ast.If) and ast.unparse(node.test) == "TYPE_CHECKING"
    for child in node.orelse if is_for_types else ast.iter_child_nodes(node):
        yield from read_imports(child)


@pytest.fixture(scope="module")
def imports() -> list[tuple[str, str]]:
    return [(module, name) for module, path in FILES.items() for name in read_imports(ast.parse(path.read_text()))]


def is_ours(name: str) -> bool:
    return name.partition(".")[0] == "rdzv_core"


def is_in(name: str, places: Iterable[str]) -> bool:
    return any(not place or f"{name}.".startswith(f"rdzv_core.{place}.") for place in places)


def part_of(name: str) -> int:
    return next(number for number, places in enumerate(PARTS) if is_in(name, places))


def core_may_import(module: str, name: str) -> bool:
    package = name.partition(".")[0]
    if any(is_in(module, pure) and (package in banned or is_in(name, IMPURE)) for pure, banned in PURE.items()):
        return False
    if is_in(module, ["torchrun"]) and is_in(name, ["dynamic"]):
        return is_in(name, ["dynamic.door"])
    if is_ours(name):
        return part_of(name) <= part_of(module)
    return package in sys.stdlib_module_names or is_in(module, LIBRARIES.get(package, ()))


def is_public(name: str) -> bool:
    module, _, member = name.rpartition(".")
    return name in NAMES or member in NAMES.get(module, ())


def test_the_core_has_few_entries_and_each_belongs_to_a_part():
    assert len({name.split(".")[1] for name in FILES if "." in name} | {"__init__", "py.typed"}) <= 20
    assert [name for name in FILES if part_of(name) == len(PARTS) - 1] == ["rdzv_core"]


def test_each_part_imports_only_what_it_may(imports):
    assert not [f"{module} imports {name}" for module, name in imports if not core_may_import(module, name)]


def test_imports_form_no_circle(imports):
    graph = TopologicalSorter()
    for module, name in imports:
        if is_ours(name) and (target := name if name in FILES else name.rpartition(".")[0]) != module:
            graph.add(module, target)
    assert len([*graph.static_order()]) > 50


def test_our_plugins_import_only_what_a_stranger_may():
    paths = [*CORE.parent.glob("plugins/*/src/**/*.py"), *CORE.parent.glob("examples/rdzv_*/**/*.py")]
    used = [(path, name) for path in paths for name in read_imports(ast.parse(path.read_text())) if is_ours(name)]
    assert used
    assert not [f"{path} imports {name}" for path, name in used if not is_public(name)]


@pytest.mark.parametrize(
    ("module", "source"),
    [
        ("api", "from rdzv_core.dynamic.machine import rules"),
        ("api", "def f():\n    from rdzv_core import kit"),
        ("api", "from .dynamic import wire"),
        ("backend", "from rdzv_core import RendezvousError"),
        ("kit.tls", "import rdzv_core.dynamic.wire"),
        ("dynamic.machine.decide", "if TYPE_CHECKING: ...\nelse: import time"),
        ("dynamic.engine.session", "from rdzv_core.kit.dialling import dial"),
        ("dynamic.engine.session", "from rdzv_core.dynamic.runtime.clock import Clock"),
        ("dynamic.engine.session", "from rdzv_core.torchrun.rules.supervise import Work"),
        ("torchrun.handler", "from rdzv_core.dynamic.machine.register import Restart"),
        ("torchrun.rules.supervise", "import time"),
        ("torchrun.watchers.hangs", "import time"),
        ("torchrun.watchers.hangs", "from rdzv_core.torchrun.proc import processes"),
        ("registry", "import torch"),
        ("registry", "import requests"),
    ],
)
def test_a_forbidden_import_is_noticed(module: str, source: str):
    (name,) = read_imports(ast.parse(source))
    assert not core_may_import(f"rdzv_core.{module}", name)


@pytest.mark.parametrize("name", ["dynamic.wire", "api.read_run_id", "hooks.manager.Hooks", "tls.client_context"])
def test_a_private_name_is_noticed(name: str):
    assert not is_public(f"rdzv_core.{name}")
