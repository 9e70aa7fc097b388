"""The variables of the workers: those that let our module enter, and those that a fork server would not pass on."""

from __future__ import annotations

import os
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from importlib.resources import files
from typing import Any

from rdzv_core.kit.interfaces import GLOO_VARIABLE
from rdzv_launcher import worker
from rdzv_launcher.private_torch import assumptions

PREFIXES = ("RDZV_", "TORCH_TCPSTORE_", GLOO_VARIABLE)


class _WithVariables:
    """A worker's function, together with our variables as they are now. torch pickles it."""

    def __init__(self, function: Callable[..., Any], *, is_watched: bool) -> None:
        self.function = function
        self._is_watched = is_watched
        self.__qualname__ = getattr(function, "__qualname__", "")  # torch logs it
        self._variables = _variables()

    def __call__(self, *args: Any) -> Any:
        for name in _variables():
            del os.environ[name]
        os.environ.update(self._variables)
        if self._is_watched:
            worker.attach()
        return self.function(*args)


def pass_variables(spec: Any, *, is_watched: bool = False) -> None:
    """Let the next workers of torch's ``WorkerSpec`` see the variables of this round, and count if ``is_watched``."""
    if callable(function := spec.entrypoint) and (is_watched or "multiprocessing.forkserver" in sys.modules):
        function = function.function if isinstance(function, _WithVariables) else function
        spec.entrypoint = _WithVariables(function, is_watched=is_watched)


@contextmanager
def entering_workers(spec: Any) -> Iterator[None]:
    """Let the workers of torch's ``WorkerSpec`` import ``rdzv_core.worker``, and let their torch count."""
    variables = assumptions.recorder_variables()
    if not callable(spec.entrypoint):  # a function is wrapped instead
        paths = str(files(worker) / "site"), os.environ.get("PYTHONPATH")
        variables["PYTHONPATH"] = os.pathsep.join(filter(None, paths))
    before = {name: os.environ.get(name) for name in variables}
    os.environ.update(variables)
    try:
        yield
    finally:
        for name, value in before.items():
            os.environ.pop(name, None)
            if value is not None:
                os.environ[name] = value


def _variables() -> dict[str, str]:
    return {name: value for name, value in os.environ.items() if name.startswith(PREFIXES)}
