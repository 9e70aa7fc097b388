"""The value in the level-1 register, and the edits that level-2 calls make.

An edit takes a value without expired parts, and returns the next value; None, or the same, is not written. It marks
what it changes with the stamp of its operation: other nodes see that a part is renewed, and an operation finds its
write.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Annotated, Literal, TypeVar

import msgspec
from msgspec.structs import replace

from rdzv_core._old.names import upgrade_register
from rdzv_core.backend import Token

VERSION = 1
LARGEST = 4 * 1024 * 1024
"""Bytes of a value: about 10,000 nodes, far more than one register can serve well."""
WRITES_KEPT = 32
"""How many stamps a value keeps, for operations that lost an answer; about 500 bytes."""

_Version = Annotated[int, msgspec.Meta(ge=VERSION, le=VERSION)]
_Word = Annotated[str, msgspec.Meta(max_length=64)]
_Id = Annotated[str, msgspec.Meta(max_length=256)]
_Count = Annotated[int, msgspec.Meta(ge=0, le=2**53)]
_Seconds = Annotated[float, msgspec.Meta(ge=0, le=1e9)]


class _Part(msgspec.Struct, frozen=True, forbid_unknown_fields=True, kw_only=True):
    pass


class Node(_Part, frozen=True):
    """The record of a node."""

    id: _Id
    seq: _Count
    record: bytes
    ttl: _Seconds
    arrival: _Count
    born: _Word
    """The stamp of the first announce."""
    changed: _Word
    """The stamp of the last announce."""
    renewed: _Word
    """The stamp of the last keep-alive."""


class Tombstone(_Part, frozen=True):
    """The tombstone of a node that has withdrawn."""

    id: _Id
    seq: _Count
    ttl: _Seconds
    renewed: _Word


class Lease(_Part, frozen=True):
    """The leader lease."""

    owner: _Id
    ttl: _Seconds
    renewed: _Word


class Kept(_Part, frozen=True):
    """The register of level 2."""

    state: bytes
    token: _Word
    """The stamp of the write."""
    keep: _Seconds | None = None
    """Seconds that it stays after ``renewed``; None for no limit yet."""
    renewed: _Word = ""


class Group(_Part, frozen=True):
    """The pages of one group."""

    name: _Id
    pages: tuple[bytes, ...]
    keep: _Seconds
    renewed: _Word


class Value(_Part, frozen=True):
    """Everything that is stored for one run."""

    form: Literal["rdzv-core register"]
    v: _Version
    writes: tuple[_Word, ...] = ()
    """The stamps of the last writes. They also make each value unique."""
    register: Kept | None = None
    arrivals: _Count = 0
    nodes: tuple[Node, ...] = ()
    tombstones: tuple[Tombstone, ...] = ()
    lease: Lease | None = None
    leases_given_up: _Count = 0
    groups: tuple[Group, ...] = ()

    def node(self, node_id: str) -> Node | None:
        """Return the record of a node."""
        return next((n for n in self.nodes if n.id == node_id), None)

    def group(self, name: str) -> Group | None:
        """Return the pages of a group."""
        return next((g for g in self.groups if g.name == name), None)

    def overtaken(self, node_id: str, seq: int) -> bool:
        """Return whether the value has a higher ``seq`` of this node."""
        stored: tuple[Node | Tombstone, ...] = (*self.nodes, *self.tombstones)
        return any(s.id == node_id and s.seq > seq for s in stored)

    # --- edits

    def stamped(self, stamp: str) -> Value:
        """Add the stamp of the operation that writes this value."""
        return replace(self, writes=(*self.writes, stamp)[-WRITES_KEPT:])

    def emptied(self) -> Value:
        """Remove everything but what running operations and waits need."""
        return replace(EMPTY, writes=self.writes, leases_given_up=self.leases_given_up)

    def announced(self, node_id: str, seq: int, record: bytes, ttl: float, stamp: str) -> Value | None:
        """Store a record; None if it is outdated."""
        if self.overtaken(node_id, seq) or any(g.id == node_id and g.seq == seq for g in self.tombstones):
            return None
        known = self.node(node_id)
        node = Node(
            id=node_id,
            seq=seq,
            record=record,
            ttl=ttl,
            arrival=self.arrivals + 1 if known is None else known.arrival,
            born=stamp if known is None else known.born,
            changed=stamp,
            renewed=stamp,
        )
        return replace(
            self,
            arrivals=max(self.arrivals, node.arrival),
            nodes=(*_without(self.nodes, node_id), node),
            tombstones=_without(self.tombstones, node_id),
        )

    def kept_alive(self, node_id: str, seq: int, ttl: float, stamp: str) -> Value | None:
        """Renew a record; None if there is none with this ``seq``."""
        known = self.node(node_id)
        if known is None or known.seq != seq:
            return None
        alive = replace(known, ttl=ttl, renewed=stamp)
        return replace(self, nodes=(*_without(self.nodes, node_id), alive))

    def withdrawn(self, node_id: str, seq: int, ttl: float, stamp: str) -> Value | None:
        """Replace a record by a tombstone; None if the call is outdated."""
        if self.overtaken(node_id, seq):
            return None
        tombstone = Tombstone(id=node_id, seq=seq, ttl=ttl, renewed=stamp)
        return replace(
            self, nodes=_without(self.nodes, node_id), tombstones=(*_without(self.tombstones, node_id), tombstone)
        )

    def led(self, node_id: str, ttl: float, stamp: str, *, wanted: bool) -> Value:
        """Take, keep or give up the lease."""
        holds = self.lease is not None and self.lease.owner == node_id
        if wanted and (self.lease is None or holds):
            return replace(self, lease=Lease(owner=node_id, ttl=ttl, renewed=stamp))
        if holds and not wanted:
            return replace(self, lease=None, leases_given_up=self.leases_given_up + 1)
        return self

    def written(self, state: bytes, token: Token | None, stamp: str) -> Value | None:
        """Write the register; None if ``token`` is stale."""
        held = self.register
        if token != (None if held is None else held.token):
            return None
        if held is None:
            return replace(self, register=Kept(state=state, token=stamp))
        return replace(self, register=replace(held, state=state, token=stamp))

    def published(self, name: str, pages: tuple[bytes, ...], keep: float, stamp: str) -> Value:
        """Add the pages of a new group."""
        group = Group(name=name, pages=pages, keep=keep, renewed=stamp)
        return replace(self, groups=(*self.groups, group))

    def kept(self, keep: float, stamp: str, *, register: bool, groups: Iterable[str]) -> Value:
        """Keep these groups, and with ``register`` the register, for ``keep`` seconds from now."""
        names = frozenset(groups)
        held = self.register
        if register and held is not None:
            held = replace(held, keep=keep, renewed=stamp)
        return replace(
            self,
            register=held,
            groups=tuple(replace(g, keep=keep, renewed=stamp) if g.name in names else g for g in self.groups),
        )


EMPTY = Value(form="rdzv-core register", v=VERSION)

_Named = TypeVar("_Named", Node, Tombstone)


def _without(parts: Iterable[_Named], node_id: str) -> tuple[_Named, ...]:
    return tuple(part for part in parts if part.id != node_id)


_encoder = msgspec.json.Encoder()
_decoder = msgspec.json.Decoder(Value, strict=True)


def encode(value: Value) -> bytes:
    """Encode a value."""
    return _encoder.encode(value)


def decode(stored: bytes, largest: int = LARGEST) -> Value:
    """Decode a value.

    Raises:
        ValueError: The bytes are not a value, or more than ``largest``.
    """
    if len(stored) > largest:
        raise ValueError(f"it has {len(stored)} bytes; the limit is {largest}")
    try:
        try:
            value = _decoder.decode(stored)
        except msgspec.ValidationError:
            value = _decoder.decode(upgrade_register(bytes(stored)))
    except msgspec.DecodeError as error:  # no ValueError before msgspec 0.21
        raise ValueError(str(error)) from error
    for what, names in (
        ("node", [n.id for n in value.nodes]),
        ("tombstone", [g.id for g in value.tombstones]),
        ("group of pages", [g.name for g in value.groups]),
    ):
        if len(set(names)) != len(names):
            raise ValueError(f"it lists a {what} twice")
    return value
