"""Passes the variables of a round to workers that come from a fork server, which keeps those of its own start."""

from __future__ import annotations

import os
import sys
from collections.abc import Callable
from typing import Any

PREFIXES = ("RDZV_", "TORCH_TCPSTORE_")


class _WithVariables:
    """A worker's function, together with our variables as they are now. torch pickles it."""

    def __init__(self, function: Callable[..., Any]) -> None:
        self.function = function
        self.__qualname__ = getattr(function, "__qualname__", "")  # torch logs it
        self._variables = _variables()

    def __call__(self, *args: Any) -> Any:
        for name in _variables():
            del os.environ[name]
        os.environ.update(self._variables)
        return self.function(*args)


def pass_variables(spec: Any) -> None:
    """Let the next workers of torch's ``WorkerSpec`` see the variables of this round."""
    if callable(function := spec.entrypoint) and "multiprocessing.forkserver" in sys.modules:
        spec.entrypoint = _WithVariables(function.function if isinstance(function, _WithVariables) else function)


def _variables() -> dict[str, str]:
    return {name: value for name, value in os.environ.items() if name.startswith(PREFIXES)}
