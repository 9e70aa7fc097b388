"""Lets :mod:`rdzv_core.api` stand in for torch's module ``api``, without an import of torch."""

from __future__ import annotations

from abc import ABC
from dataclasses import fields
from typing import TYPE_CHECKING, Any

# Lazy, because the registry imports ``api``.
lazy from rdzv_core.registry import RendezvousHandlerRegistry as RendezvousHandlerRegistry
lazy from rdzv_core.registry import rendezvous_handler_registry as rendezvous_handler_registry

if TYPE_CHECKING:
    # For type checkers, two of our classes derive from torch's, so that a WorkerSpec takes our handlers.
    # This project's own check skips torch, and an unknown base class would hide mistakes from it. So:
    # * Our mypy takes _SKIPS_TORCH as true (see pyproject.toml), and gets the plain classes of the second branch.
    # * A user's mypy gets torch's classes from the first branch.
    # * pyright gets torch's too, because it skips the body of `elif False`.
    _SKIPS_TORCH = False
    if not _SKIPS_TORCH:
        from torch.distributed.elastic.rendezvous.api import RendezvousHandler as HandlerBase
        from torch.distributed.elastic.rendezvous.api import RendezvousInfo as InfoBase
    elif False:  # mypy reads these names, and pyright does not
        from abc import ABC as HandlerBase  # type: ignore[unreachable]
        from builtins import object as InfoBase
else:
    HandlerBase = ABC
    InfoBase = object

__all__ = ["HandlerBase", "InfoBase", "fields_as_properties", "replace_none_with_defaults"]


def fields_as_properties[Class: type[Any]](cls: Class) -> Class:
    """Turn each field ``x`` of a frozen dataclass into a property that reads ``_x``, as torch's subclasses expect."""
    for field in fields(cls):
        setattr(cls, field.name, _property_for(f"_{field.name}"))
    return cls


def _property_for(attribute: str) -> property:
    """The class is frozen, so only pickle and the constructor of a derived dataclass reach the setter."""
    return property(lambda self: getattr(self, attribute), lambda self, value: vars(self).update({attribute: value}))


def replace_none_with_defaults(instance: Any) -> None:
    """Give each field of a frozen dataclass its default if it is None, as torch's constructors do."""
    for field in fields(instance):
        if getattr(instance, field.name) is None:
            object.__setattr__(instance, field.name, field.default)
