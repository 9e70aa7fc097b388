"""Lets the next Python import our module too, if a worker replaces its program with ``os.execv`` or the like."""

from __future__ import annotations

import os
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from functools import wraps
from typing import Any

from rdzv_launcher.worker.board import PID

_PATH = "PYTHONPATH"


def follow_execs(slot: memoryview[float]) -> None:
    """Wrap the two functions that all others of that kind call. The worker's children get nothing of this."""
    pid, execv, execve = os.getpid(), os.execv, os.execve

    @wraps(execv)
    def _execv(path: Any, argv: Any, /) -> Any:
        if os.getpid() != pid:
            return execv(path, argv)
        with _released(slot), _path_with_site():
            return execv(path, argv)

    @wraps(execve)
    def _execve(path: Any, argv: Any, env: Any) -> Any:
        if os.getpid() != pid:
            return execve(path, argv, env)
        variables = {os.fsdecode(name): os.fsdecode(value) for name, value in env.items()}
        with _released(slot):
            return execve(path, argv, variables | {_PATH: _with_site(variables)})

    vars(os).update(execv=_execv, execve=_execve)


def _with_site(variables: Mapping[str, str]) -> str:
    return os.pathsep.join(filter(None, [os.path.join(os.path.dirname(__file__), "site"), variables.get(_PATH)]))


@contextmanager
def _path_with_site() -> Iterator[None]:
    os.putenv(_PATH, _with_site(os.environ))
    try:
        yield
    finally:
        if _PATH in os.environ:
            os.putenv(_PATH, os.environ[_PATH])
        else:
            os.unsetenv(_PATH)


@contextmanager
def _released(slot: memoryview[float]) -> Iterator[None]:
    """The next program has the same process id, and must claim the slot anew."""
    if is_own := slot[PID] == os.getpid():
        slot[PID] = 0
    try:
        yield
    finally:
        if is_own:
            slot[PID] = os.getpid()
