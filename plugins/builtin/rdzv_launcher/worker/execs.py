"""Lets the next Python import the worker API too, if a worker replaces its program with ``os.execv`` or the like.

For that, the folder ``site`` with our ``sitecustomize.py`` goes back on ``PYTHONPATH``.
"""

from __future__ import annotations

import os
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from functools import wraps
from typing import Any

from rdzv_launcher.worker.board import PID

_PATH = "PYTHONPATH"


def follow_execs(slot: memoryview[float]) -> None:
    """Wrap ``os.execv`` and ``os.execve``, which all ``os.exec*`` functions call, so that the next program is watched.

    Each exec puts our folder on ``PYTHONPATH``. It also clears our process id in ``slot``, the worker's shared memory,
    which the next program must claim anew. A fork's exec stays as it is: a worker's children are not watched.
    """
    worker_pid = os.getpid()
    execv = os.execv
    execve = os.execve

    @wraps(execv)
    def _execv(path: Any, argv: Any, /) -> Any:
        if os.getpid() != worker_pid:
            return execv(path, argv)
        with _released(slot), _path_with_site():
            return execv(path, argv)

    @wraps(execve)
    def _execve(path: Any, argv: Any, env: Any) -> Any:
        if os.getpid() != worker_pid:
            return execve(path, argv, env)
        variables = {os.fsdecode(name): os.fsdecode(value) for name, value in env.items()}  # they may be bytes
        with _released(slot):
            return execve(path, argv, variables | {_PATH: _prepend_site(variables)})

    os.execv = _execv
    os.execve = _execve


def _prepend_site(variables: Mapping[str, str]) -> str:
    """Return the ``PYTHONPATH`` of these variables, with our folder first."""
    site = os.path.join(os.path.dirname(__file__), "site")
    path = variables.get(_PATH)
    return f"{site}{os.pathsep}{path}" if path else site


@contextmanager
def _path_with_site() -> Iterator[None]:
    """Set the variable for the next program. ``os.environ`` keeps the old value, which comes back if the exec fails."""
    os.putenv(_PATH, _prepend_site(os.environ))
    try:
        yield
    finally:
        if _PATH in os.environ:
            os.putenv(_PATH, os.environ[_PATH])
        else:
            os.unsetenv(_PATH)


@contextmanager
def _released(slot: memoryview[float]) -> Iterator[None]:
    """Give up the slot during an exec. The next program has the same process id, and must claim the slot anew."""
    has_claimed = slot[PID] == os.getpid()
    if has_claimed:
        slot[PID] = 0
    try:
        yield
    finally:  # only reached if the exec has failed, so this program goes on
        if has_claimed:
            slot[PID] = os.getpid()
