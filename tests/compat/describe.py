"""Prints what the installed release offers, as JSON: each public name, with its parameters if it takes any."""

from __future__ import annotations

import dis
import inspect
import json
from collections.abc import Iterator
from contextlib import suppress
from importlib import import_module
from importlib.metadata import distributions
from importlib.util import find_spec
from itertools import pairwise
from typing import Any

CORE = ("backend", "discovery", "endpoint", "errors", "events", "hooks", "options", "registry", "runs", "servers")
FOR_PLUGINS = ("dialling", "server_store", "tcp_store", "text", "tls", "torchrun.entry", "worker")
TESTING = ("conformance", "memory", "proxy")
BACKENDS = ("c10d", "etcd", "k8s", "redis")
MODULES = (
    *(f"rdzv_{name}" for name in ("core", "dashboard", "health", "otel", *BACKENDS)),
    *(f"rdzv_core.{name}" for name in (*CORE, *FOR_PLUGINS)),
    *(f"rdzv_{name}.options" for name in BACKENDS),
    *(f"{package}.{name}" for package in ("rdzv_core.testing", "rdzv_testing") for name in TESTING),
)
PROGRAMS = (
    *(f"rdzv_{name}.server" for name in BACKENDS),
    *("rdzv_c10d.doctor", "rdzv_core.testing.simulate", "rdzv_redis.functions"),
)


def exists(module: str) -> bool:
    try:
        return find_spec(module) is not None
    except ModuleNotFoundError:
        return False


def parameters(thing: Any) -> list[tuple[str, int, bool]] | None:
    """Name and kind of each parameter, and whether it has a default."""
    with suppress(TypeError, ValueError):
        return [(p.name, p.kind, p.default is not p.empty) for p in inspect.signature(thing).parameters.values()]
    return None


def stored_attributes(function: Any) -> Iterator[str]:
    """Yield ``x`` for each ``self.x = ...``. With ``self.part.x = ...``, it belongs to another object."""
    for before, step in pairwise(dis.Bytecode(function)):
        if step.opname == "STORE_ATTR" and before.opname != "LOAD_ATTR":
            yield step.argval


def members(kind: type) -> set[str]:
    """The public members of a class, also those that only its instances have."""
    names = set(dir(kind))
    for base in kind.__mro__:
        if base.__module__.startswith("rdzv_"):
            names.update(inspect.get_annotations(base))
            if inspect.isfunction(base.__init__):
                names.update(stored_attributes(base.__init__))
    return {name for name in names if not name.startswith("_")}


def names_of(module: str) -> Iterator[tuple[str, Any]]:
    public: dict[str, Any] = {}
    exec(f"from {module} import *", {}, public)
    for name, thing in public.items():
        yield f"{module}:{name}", parameters(thing)
        if inspect.isclass(thing) and thing.__module__.startswith("rdzv_"):
            for member in members(thing):
                yield f"{module}:{name}.{member}", parameters(getattr(thing, member, None))
        elif name.endswith("_OPTIONS"):
            for option in thing:
                for word in (option.name, *option.aliases, *(f"{option.name}={c}" for c in option.choices)):
                    yield f"{module}:{name} has {word}", None


def installed() -> Iterator[str]:
    for found in distributions():
        if found.name.startswith("rdzv-"):
            yield from (f"{found.name}[{extra}]" for extra in found.metadata.get_all("Provides-Extra", ()))
            yield from (f"{point.name} in {point.group}" for point in found.entry_points if point.group != "pytest11")
    for program in filter(exists, PROGRAMS):
        if '"__main__"' in inspect.getsource(import_module(program)) or exists(f"{program}.__main__"):
            yield f"python -m {program}"


if __name__ == "__main__":
    names = dict(pair for module in filter(exists, MODULES) for pair in names_of(module))
    print(json.dumps(names | dict.fromkeys(installed())))
