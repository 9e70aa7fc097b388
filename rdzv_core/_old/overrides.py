"""Keeps a subclass working when a method that it overrides gains a parameter.

An override gets only the arguments that its signature takes. The base method gets the others when the override calls
``super()``. So callers need not know for which release a subclass was written.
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
    """Name the optional parameters that a method has gained since a release. Its class must be :class:`Extensible`.

    An older override in a subclass cannot accept these arguments, so they are *withheld* from it. The decorated method
    gets them back when the override calls ``super()``.
    """

    def decorate(method: Method) -> Method:
        positions = _positions(method)

        @functools.wraps(method)
        def with_withheld(*args: Any, **kwargs: Any) -> Any:
            """Call the base class's method, and add the arguments that a subclass's override was too old to accept."""
            key = (id(args[0]), method.__name__)  # args[0] is self or cls
            withheld = _withheld.get().get(key, {})

            # Add the withheld arguments, except those that the override has passed itself, by position or by name.
            given_by_position = positions[: len(args)]
            missing = {name: value for name, value in withheld.items() if name not in given_by_position}
            keywords = missing | kwargs
            return method(*args, **keywords)

        # Extensible finds the method by this attribute. Type checkers refuse a plain assignment to a function.
        vars(with_withheld)["gained"] = names
        return cast("Method", with_withheld)

    return decorate


class Extensible:
    """A public class whose methods may use :func:`gained`."""

    def __init_subclass__(cls, **kwargs: Any) -> None:
        super().__init_subclass__(**kwargs)
        for base in cls.__mro__[1:]:
            for name, member in vars(base).items():
                original = _function(member)
                if inspect.isfunction(original) and hasattr(original, "gained"):
                    _adapt(cls, name, original)


def _adapt(kind: type, name: str, original: Any) -> None:
    """Wrap the method ``name`` of the class ``kind``, if it lacks a parameter that ``original`` has gained."""
    member = inspect.getattr_static(kind, name)
    override = _function(member)
    if not inspect.isfunction(override):  # the subclass uses the name for something other than a method
        return
    if hasattr(override, "withholds"):  # an earlier call of this function has wrapped it already
        return

    parameters = inspect.signature(override).parameters
    lacking = [new for new in original.gained if new not in parameters]
    if not lacking:
        return

    wrapper = _wrap_override(name, override, lacking, _positions(original))
    # Mark the wrapper, so that it is not wrapped again. Type checkers refuse ``wrapper.withholds = ...`` on a function.
    vars(wrapper)["withholds"] = lacking

    if isinstance(member, classmethod):  # _function() has taken the decorator off, so put it on again
        setattr(kind, name, classmethod(wrapper))
    else:
        setattr(kind, name, wrapper)


def _wrap_override(name: str, override: Any, lacking: list[str], positions: list[str]) -> Callable[..., Any]:
    """Wrap an override, to withhold ``lacking``. ``positions`` names the positional parameters of the base method."""
    kinds = {parameter.kind for parameter in inspect.signature(override).parameters.values()}
    takes_any_keyword = Parameter.VAR_KEYWORD in kinds
    takes_any_positional = Parameter.VAR_POSITIONAL in kinds
    # How many arguments the override takes by position. With *args, it takes all that the base method takes.
    most_positional = len(positions) if takes_any_positional else len(_positions(override))

    @functools.wraps(override)
    def with_known(*args: Any, **kwargs: Any) -> Any:
        """Call the override without the new arguments that it cannot accept, and keep those for the base method."""
        withheld = {}
        if not takes_any_keyword:  # an override with **kwargs takes new keywords, and passes them on itself
            withheld = {new: kwargs.pop(new) for new in lacking if new in kwargs}

        # A gained argument may also come by position. While there are too many for the override, but not for the base
        # method, withhold the last one. Keep an argument that was not gained, so that Python raises its TypeError.
        while most_positional < len(args) <= len(positions):
            last = positions[len(args) - 1]
            if last not in lacking:
                break
            withheld[last] = args[-1]
            args = args[:-1]

        # Store the withheld arguments for the base method. An outer override, in a subclass, may have called this one
        # through super(). The arguments that were withheld from that outer override must stay stored too.
        key = (id(args[0]), name)
        outer = _withheld.get()
        for_this_method = {**outer.get(key, {}), **withheld}
        token = _withheld.set({**outer, key: for_this_method})
        try:
            return override(*args, **kwargs)
        finally:
            _withheld.reset(token)

    return with_known


def _function(member: object) -> Any:
    return member.__func__ if isinstance(member, classmethod) else member


def _positions(function: Callable[..., Any]) -> list[str]:
    """Return the names of the parameters that can be given by position."""
    parameters = inspect.signature(function).parameters.values()
    return [parameter.name for parameter in parameters if parameter.kind <= Parameter.POSITIONAL_OR_KEYWORD]
