"""The variables of the workers: those that load our code, and those that a fork server would not pass on.

A worker is *watched* if it runs the worker API, which reports its progress to the launcher for ``hang_timeout``.
"""

from __future__ import annotations

import os
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from importlib.resources import files
from typing import Any

from rdzv_core.kit.interfaces import GLOO_VARIABLE
from rdzv_launcher import worker
from rdzv_launcher.launch.script import is_binary, is_interpreter
from rdzv_launcher.private_torch.agent import has_no_python_flag

PREFIXES = ("RDZV_", "TORCH_TCPSTORE_", GLOO_VARIABLE)
"""How the names of the variables begin that the launcher may set for a round."""


class _WithVariables:
    """A worker's function, together with our variables as they are now. torch pickles it."""

    def __init__(self, function: Callable[..., Any], *, is_watched: bool) -> None:
        self.function = function
        self._is_watched = is_watched
        self.__qualname__ = getattr(function, "__qualname__", "")  # torch logs it
        self._variables = _read_our_variables()

    def __call__(self, *args: Any) -> Any:
        # This runs in the worker. A fork server has given it the variables of an earlier round.
        for name in _read_our_variables():
            del os.environ[name]
        os.environ.update(self._variables)

        if self._is_watched:
            worker.attach()
        return self.function(*args)


def pass_variables(spec: Any, *, is_watched: bool = False) -> None:
    """If the workers of torch's ``WorkerSpec`` run a function, wrap it so that it gets the variables of this round.

    With ``is_watched``, the wrapper also loads the worker API into the worker.
    """
    function = spec.entrypoint
    if not callable(function):  # a program inherits the variables as they are now
        return

    # Only a fork server keeps the variables of an earlier round. Without one, the wrapper is needed only to watch.
    may_use_fork_server = "multiprocessing.forkserver" in sys.modules
    if not (is_watched or may_use_fork_server):
        return

    if isinstance(function, _WithVariables):  # replace the wrapper of the last round, so that wrappers do not pile up
        function = function.function
    spec.entrypoint = _WithVariables(function, is_watched=is_watched)


@contextmanager
def entering_workers(spec: Any, *, is_watched: bool, wants_hooks: bool) -> Iterator[None]:
    """Within the block, set the variables that bring our code into the workers of torch's ``WorkerSpec``.

    With ``is_watched``, each worker imports the worker API. With ``wants_hooks``, a Python script gets the
    default hooks.
    """
    variables: dict[str, str] = {}

    # A function gets the worker API from pass_variables(), and torch records its exceptions.
    if not callable(spec.entrypoint):
        # A wrapper gets no hooks, because it may start Pythons that are allowed to fail, or read PYTHONPATH.
        is_python = is_interpreter(spec.get_entrypoint_name()) and is_binary(spec.entrypoint)
        has_hooks = wants_hooks and is_python and not has_no_python_flag()
        variables = site_variables(is_watched=is_watched, has_hooks=has_hooks)

    old_values = {name: os.environ.get(name) for name in variables}
    os.environ.update(variables)
    try:
        yield
    finally:
        for name, old_value in old_values.items():
            os.environ.pop(name, None)
            if old_value is not None:
                os.environ[name] = old_value


def site_variables(*, is_watched: bool, has_hooks: bool) -> dict[str, str]:
    """Return the variables with which a child runs our ``sitecustomize``; none if that would have nothing to do."""
    words = []
    if is_watched:
        words.append("watch")
    if has_hooks:
        words += ["hooks", f"launcher={os.getpid()}"]
    if not words:
        return {}

    paths = [str(files(worker) / "site")]
    inherited = os.environ.get("PYTHONPATH")
    if inherited:
        paths.append(inherited)
    elif inherited is not None:  # as an entry, the empty text would stand for the working directory
        words.append("empty-path")
    return {"PYTHONPATH": os.pathsep.join(paths), "_RDZV_SITE": " ".join(words)}


def _read_our_variables() -> dict[str, str]:
    return {name: value for name, value in os.environ.items() if name.startswith(PREFIXES)}
