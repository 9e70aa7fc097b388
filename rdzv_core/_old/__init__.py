"""Keeps programs and plugins of earlier releases working. This module serves their import paths."""

from __future__ import annotations

import sys
from importlib import import_module
from importlib.machinery import ModuleSpec
from types import ModuleType

MOVED = {
    "compat": "_old.names",
    "dialling": "kit.dialling",
    "doctor": "command.doctor",
    "engine": "dynamic.engine",
    "interfaces": "kit.interfaces",
    "lazy": "kit.lazy",
    "limits": "kit.limits",
    "machine": "dynamic.machine",
    "runtime": "dynamic.runtime",
    "runtime.key_value": "kit.key_value",
    "runtime.register_coordination": "kit.register_coordination",
    "server_store": "kit.server_store",
    "servers": "kit.servers",
    "store_tls": "kit.store_tls",
    "store_values": "kit.server_store",
    "tcp_store": "kit.tcp_store",
    "testing": "_old.testing",
    "tls": "kit.tls",
    "torchrun.store_call": "kit.store_call",
    "wire": "dynamic.wire",
}
"""The earlier and the present name of each module or package, below ``rdzv_core``."""

_PRESENT = {f"rdzv_core.{old}": f"rdzv_core.{new}" for old, new in MOVED.items()}


def _present_name(name: str) -> str | None:
    package, _, module = name.rpartition(".")
    if package in _PRESENT and package != "rdzv_core.testing":  # `python -m` must find the files of this one
        return _PRESENT.get(name, f"{_PRESENT[package]}.{module}")
    return _PRESENT.get(name)


class MovedModules:
    """For ``sys.meta_path``: importing an earlier name gives the present module itself."""

    def find_spec(self, name: str, *_: object, **__: object) -> ModuleSpec | None:
        """Take the earlier names, and leave all others to Python."""
        # importlib.abc.Loader would take longer to import than this package.
        return ModuleSpec(name, self) if _present_name(name) else None  # type: ignore[arg-type]

    def create_module(self, _: ModuleSpec) -> None:
        """Let Python create an empty module."""

    def exec_module(self, module: ModuleType) -> None:
        """Replace the empty module. A thread that waits for this import still gets it, so it forwards its names."""
        present = str(_present_name(module.__name__))
        vars(module)["__getattr__"] = lambda name: getattr(import_module(present), name)
        sys.modules[module.__name__] = import_module(present)
