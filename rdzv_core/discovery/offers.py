"""The groups of entry points, and what the installed distributions offer in them."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from dataclasses import dataclass
from typing import Any

BACKENDS = "rdzv_core.backends"
"""Entry points of backends: functions that create a handler from ``RendezvousParameters``."""
SCHEMES = "rdzv_core.schemes"
"""Entry points of URL schemes, each with the same object as its backend. A backend's name is a scheme anyway."""
COMMANDS = "rdzv_core.commands"
"""Entry points of commands for ``rdzv``; see :mod:`rdzv_core.command`."""
SERVERS = "rdzv_core.servers"
"""Entry points of development servers: classes that start one."""
HOOKS = "rdzv_core.hooks"
"""Entry points of hook plugins."""
TORCHRUN = "torchrun.handlers"
"""torch's entry points of backends: functions that return a function that creates a handler."""

CORE_ENTRY = "rdzv-override"
"""The core's own entry point for torchrun. It is no backend."""
IN_PLACE_OF = {"c10d": "rdzv-c10d", "etcd": "etcd-v3", "etcd-v2": "rdzv-etcd-v2"}  # names of torch
"""torchrun keeps these names for torch's own backends. Each has the ``--rdzv-backend`` that selects ours instead."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Offer:
    """An installed entry point, not imported yet."""

    group: str
    """The group of entry points, such as ``rdzv_core.backends``."""
    name: str
    """Its name in that group."""
    target: str
    """The object, as ``module:attribute``."""
    distribution: str
    """Name and version of the distribution: ``rdzv-mystore 0.1.0``."""
    load: Callable[[], Any]
    """Imports the object."""

    def __str__(self) -> str:
        return f"'{self.name}' of {self.distribution} ({self.target})"


type ReadOffers = Callable[[str], Iterable[Offer]]
"""Returns the entry points of a group."""


def installed_offers(group: str) -> tuple[Offer, ...]:
    """Read the entry points of ``group`` from all installed distributions."""
    import importlib_metadata

    return tuple(
        Offer(
            group=group,
            name=point.name,
            target=point.value,
            distribution=_describe(point.dist) if point.dist else "an unknown distribution",
            load=point.load,
        )
        for point in importlib_metadata.entry_points(group=group)
    )


def _describe(distribution: Any) -> str:
    metadata = distribution.metadata  # each access parses the file
    return f"{metadata['Name']} {metadata['Version']}"
