"""Keeps a subclass working when a method that it overrides gains a parameter.

An override gets only the arguments that its signature takes. The others wait, and the base method gets them when the
override calls ``super()``. So callers need not know for which release a subclass was written.
"""

from __future__ import annotations

import functools
import inspect
from collections.abc import Callable, Mapping
from contextvars import ContextVar
from inspect import Parameter
from types import MappingProxyType
from typing import Any, TypeVar, cast

Method = TypeVar("Method", bound=Callable[..., Any])

_withheld: ContextVar[Mapping[tuple[int, str], Mapping[str, Any]]] = ContextVar(
    "arguments that overrides do not take", default=MappingProxyType({})
)
"""By the id of the object, and the name of the method."""


def gained(*names: str) -> Callable[[Method], Method]:
    """Name the optional parameters that a method has gained since a release. Its class must be :class:`Extensible`."""

    def decorate(method: Method) -> Method:
        positions = _positions(method)

        @functools.wraps(method)
        def with_withheld(*args: Any, **kwargs: Any) -> Any:
            waiting = _withheld.get().get((id(args[0]), method.__name__), {})
            missing = {name: value for name, value in waiting.items() if name not in positions[: len(args)]}
            return method(*args, **{**missing, **kwargs})

        vars(with_withheld)["gained"] = names
        return cast("Method", with_withheld)

    return decorate


def gained_by(kind: type, method: str) -> tuple[str, ...]:
    """Return the parameters of a method that an override in a subclass of ``kind`` may lack."""
    if not issubclass(kind, Extensible):
        return ()
    versions = (_function(vars(base).get(method)) for base in kind.__mro__)
    return tuple(dict.fromkeys(name for version in versions for name in getattr(version, "gained", ())))


class Extensible:
    """A public class whose methods may use :func:`gained`."""

    def __init_subclass__(cls, **kwargs: Any) -> None:
        super().__init_subclass__(**kwargs)
        for base in cls.__mro__[1:]:
            for name, member in vars(base).items():
                if inspect.isfunction(original := _function(member)) and hasattr(original, "gained"):
                    _adapt(cls, name, original)


def _adapt(kind: type, name: str, original: Any) -> None:
    """Wrap the method ``name`` of ``kind``, if it lacks a parameter that ``original`` has gained."""
    member = inspect.getattr_static(kind, name)
    override = _function(member)
    if not inspect.isfunction(override) or hasattr(override, "withholds"):
        return
    parameters = inspect.signature(override).parameters
    kinds = {parameter.kind for parameter in parameters.values()}
    lacking = [new for new in original.gained if new not in parameters]
    if not lacking:
        return
    positions = _positions(original)
    most = len(positions if Parameter.VAR_POSITIONAL in kinds else _positions(override))

    @functools.wraps(override)
    def with_known(*args: Any, **kwargs: Any) -> Any:
        withheld = {} if Parameter.VAR_KEYWORD in kinds else {new: kwargs.pop(new) for new in lacking if new in kwargs}
        while most < len(args) <= len(positions) and positions[len(args) - 1] in lacking:
            withheld[positions[len(args) - 1]], args = args[-1], args[:-1]
        key, outer = (id(args[0]), name), _withheld.get()
        token = _withheld.set({**outer, key: {**outer.get(key, {}), **withheld}})
        try:
            return override(*args, **kwargs)
        finally:
            _withheld.reset(token)

    vars(with_known)["withholds"] = lacking
    setattr(kind, name, classmethod(with_known) if isinstance(member, classmethod) else with_known)


def _function(member: object) -> Any:
    return member.__func__ if isinstance(member, classmethod) else member


def _positions(function: Callable[..., Any]) -> list[str]:
    parameters = inspect.signature(function).parameters.values()
    return [parameter.name for parameter in parameters if parameter.kind <= Parameter.POSITIONAL_OR_KEYWORD]
