"""Steps into a trainer's loop at a place for which it has no event."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any


class _Once:
    def __init__(self, owner: Any, method: str, replacement: Callable[..., Any]) -> None:
        self._owner, self._method, self._replacement = owner, method, replacement
        self._earlier = vars(owner).get(method)

    def __call__(self, *args: Any, **kwargs: Any) -> Any:
        self.withdraw()
        return self._replacement(*args, **kwargs)

    def withdraw(self) -> None:
        if self._earlier is None:
            delattr(self._owner, self._method)
        else:
            setattr(self._owner, self._method, self._earlier)

    def __reduce__(self) -> tuple[Any, ...]:
        return getattr, (self._owner, self._method)  # a copy of the trainer gets the plain method


def replace_once(owner: Any, method: str, replacement: Callable[..., Any]) -> None:
    """Let the next call of a method go to ``replacement``. The method is back in its place by then."""
    setattr(owner, method, _Once(owner, method, replacement))


def skip_once(owner: Any, method: str, result: object = None) -> None:
    """Let the next call of a method only return ``result``."""
    replace_once(owner, method, lambda *_, **__: result)


def withdraw_all(owner: Any) -> None:
    """Remove the replacements that were never called, so that they do not reach the next training."""
    for value in list(vars(owner).values()):
        if isinstance(value, _Once):
            value.withdraw()
