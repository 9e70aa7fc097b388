"""Loads a trainer's callback without the trainer or torch. The tests in tests/jobs/trainers use the real ones."""

from __future__ import annotations

import sys
from importlib.util import find_spec, module_from_spec
from types import ModuleType, SimpleNamespace

import pytest


class Tensor(list):
    """The numbers that the ranks have gathered."""

    def flatten(self):
        return self

    def tolist(self):
        return list(self)


def load_callback(monkeypatch: pytest.MonkeyPatch, trainer: str, modules: dict[str, dict]) -> ModuleType:
    """Return a private copy of the module ``callback``. ``modules`` has the names that each stand-in offers."""
    for name, names in modules.items():
        monkeypatch.setitem(sys.modules, name, SimpleNamespace(**names))

    spec = find_spec(f"rdzv_training.{trainer}.files.callback")
    module = module_from_spec(spec)
    spec.loader.exec_module(module)
    return module
