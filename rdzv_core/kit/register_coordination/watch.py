"""Finds the expired parts of a value, with the clock of this reader only.

Each part has a stamp, and expires some time after it. A reader notes when it first saw a stamp. If a read that begins a
whole lifetime later shows the same stamp, the part has expired. This is never too early, and too late by at most the
time between two reads. For its own stamps a node counts from before the write, so it is the first to see itself expire.
"""

from __future__ import annotations

from collections.abc import Iterator

import msgspec

from rdzv_core.kit.register_coordination.value import Value

_OWN_STAMPS = 64
"""How many of its own stamps a reader keeps until it reads them back."""


class Watch:
    """What one reader has seen of one run. Not thread-safe."""

    def __init__(self) -> None:
        self._since: dict[tuple[str, str], tuple[str, float]] = {}
        self._own: dict[str, float] = {}
        self._dead: frozenset[str] = frozenset()

    def expect(self, stamp: str, at: float) -> None:
        """Note the time before a write with this stamp."""
        self._own[stamp] = at
        while len(self._own) > _OWN_STAMPS:
            del self._own[next(iter(self._own))]

    def see(self, value: Value, began: float, ended: float) -> Value:
        """Record a read that lasted from ``began`` to ``ended``. Return the value without its expired parts."""
        self._since = {key: self._first_seen(key, stamp, ended) for key, stamp in _stamps(value)}
        fresh = {n.born for n in value.nodes if not self._over("node", n.id, n.ttl, began)}
        self._dead = frozenset(n.born for n in value.nodes if n.born in self._dead or n.born not in fresh)
        nodes = tuple(n for n in value.nodes if n.born not in self._dead)
        live = {n.id for n in nodes}
        lease, register = value.lease, value.register
        if lease is not None and (lease.owner not in live or self._over("lease", "", lease.ttl, began)):
            lease = None
        if register is not None and self._over("register", "", register.keep, began):
            register = None
        return msgspec.structs.replace(
            value,
            register=register,
            nodes=nodes,
            tombstones=tuple(g for g in value.tombstones if not self._over("tombstone", g.id, g.ttl, began)),
            lease=lease,
            groups=tuple(g for g in value.groups if not self._over("group", g.name, g.keep, began)),
        )

    def left(self, kind: str, name: str, lifetime: float, now: float) -> float:
        """Return the seconds until a part expires; its whole lifetime if it was not seen yet."""
        _, since = self._since.get((kind, name), ("", now))
        return max(0.0, lifetime - (now - since))

    def _first_seen(self, key: tuple[str, str], stamp: str, ended: float) -> tuple[str, float]:
        known = self._since.get(key)
        if known is not None and known[0] == stamp:
            return known
        return stamp, self._own.get(stamp, ended)

    def _over(self, kind: str, name: str, lifetime: float | None, began: float) -> bool:
        return lifetime is not None and began - self._since[kind, name][1] >= lifetime


def _stamps(value: Value) -> Iterator[tuple[tuple[str, str], str]]:
    for node in value.nodes:
        yield ("node", node.id), node.renewed
    for tombstone in value.tombstones:
        yield ("tombstone", tombstone.id), tombstone.renewed
    for group in value.groups:
        yield ("group", group.name), group.renewed
    if value.lease is not None:
        yield ("lease", ""), value.lease.renewed
    if value.register is not None:
        yield ("register", ""), value.register.renewed
