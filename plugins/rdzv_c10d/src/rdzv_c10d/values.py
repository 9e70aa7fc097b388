"""What a coordination backend stores about a run, as MessagePack.

A TCPStore has no clock, and nothing in it expires. So whatever has a lifetime carries a stamp. A node that has seen the
same stamp for the whole lifetime, on its own clock, takes the value as expired.
"""

from __future__ import annotations

import math
import re
import secrets
import time
from typing import Literal, NamedTuple, Self

import msgspec
from msgspec.structs import replace

from rdzv_core.errors import RendezvousStateError

GROUPS_KEPT = 16
"""Groups of pages that are kept: those of the last rounds."""

_FIRST_FORMAT = re.compile(rb"(live|left|dead|void) \d+ \d+ \S+ \S+ \d+ \d+(\n|$)")
"""How the first version stored a node, also at the start of a log entry: ``live 7 1 15.0 0123456789abcdef 1 0``.
Such a node counts as gone."""


class SilentLeader(NamedTuple):
    """A node whose lease has expired. This is not stored."""

    node_id: str
    stamp: str
    since: float
    """When this process first saw that stamp."""


def random_word() -> str:
    """A word that was never used before."""
    return secrets.token_hex(8)


def first_seen(seen: dict[str, tuple[str, float]], name: str, stamp: str, now: float) -> float:
    """Note in ``seen`` that ``name`` has this stamp; returns since when it has had it."""
    if name in seen:
        known_stamp, since = seen[name]
        if known_stamp == stamp:
            return since
    seen[name] = stamp, now
    return now


def announce_id_of(stamp: str) -> str:
    """Return the announce to which a :attr:`NodeState.stamp` belongs."""
    return stamp.partition(".")[0]


class StoredValue(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """A value of the store."""

    def encode(self) -> bytes:
        """The value as bytes."""
        return msgspec.msgpack.encode(self)

    @classmethod
    def decode(cls, stored: bytes, key: str) -> Self:
        """The value from the bytes under ``key``.

        Raises:
            RendezvousStateError: They are something else.
        """
        try:
            return msgspec.msgpack.decode(stored, type=cls)
        except (msgspec.MsgspecError, UnicodeDecodeError) as error:
            raise RendezvousStateError(
                f"The key '{key}' was not written by this version of rdzv-c10d ({error}); it begins with "
                f"{stored[:16]!r}. Run the same version on all nodes, or choose another run id.",
                backend="c10d",
            ) from error


class Lease(StoredValue, frozen=True):
    """The leader's lease."""

    owner: str
    ttl: float
    stamp: str
    """The owner's :attr:`NodeState.stamp` at the renewal."""


class RunState(StoredValue, frozen=True):
    """All that must change together: register, lease, and the list of pages. One compare-and-set decides it."""

    write_id: str
    """Random and new with each write, so that no two stored values are equal."""
    changes: int = 0
    """How often waiters were woken; they wait for the next number."""
    leases_given_up: int = 0
    token: str | None = None
    """The register's token; None if it is empty."""
    register: bytes = b""
    lease: Lease | None = None
    keep: float | None = None
    """Seconds that register and pages are kept after ``keep_stamp`` changed; None for ever."""
    keep_stamp: str = ""
    groups: tuple[tuple[str, int], ...] = ()
    """Names of the groups of pages, and their numbers of pages; oldest first."""

    def with_register(self, register: bytes, token: str) -> RunState:
        """Write the register, and wake waiters."""
        return replace(self, register=register, token=token, changes=self.changes + 1)

    def with_lease(self, owner: str, ttl: float, stamp: str) -> RunState:
        """Take or renew the lease."""
        return replace(self, lease=Lease(owner=owner, ttl=ttl, stamp=stamp))

    def without_lease(self) -> RunState:
        """Give up the lease, and wake waiters."""
        return replace(self, lease=None, leases_given_up=self.leases_given_up + 1, changes=self.changes + 1)

    def with_keep(self, seconds: float) -> RunState:
        """Keep register and pages for ``seconds`` from now."""
        return replace(self, keep=seconds, keep_stamp=f"{random_word()}@{int(time.time())}")

    @property
    def kept_until(self) -> float | None:
        """When the register expires, by its writer's clock; None if it is empty, or the time is unknown.

        This is only shown to people. No node decides by it.
        """
        if self.token is None:
            return None
        if self.keep is None:
            return math.inf

        written_at = re.search(r"@([0-9]{1,12})$", self.keep_stamp)  # with_keep() puts the Unix time at the end
        if written_at is None:  # a stamp without a time
            return None
        return int(written_at[1]) + self.keep

    def is_led_by(self, node_id: str) -> bool:
        """Whether this node has the lease."""
        return self.lease is not None and self.lease.owner == node_id

    def has_group(self, name: str) -> bool:
        """Whether this group of pages is listed."""
        return name in dict(self.groups)

    def with_group(self, name: str, pages: int) -> RunState:
        """Add a group of pages; the oldest one may go."""
        others = [(other, size) for other, size in self.groups if other != name]
        groups = (*others, (name, pages))
        return replace(self, groups=groups[-GROUPS_KEPT:])

    def without_content(self) -> RunState:
        """Drop register and pages."""
        return replace(self, token=None, register=b"", keep=None, keep_stamp="", groups=())


class LastRound(StoredValue, frozen=True):
    """The last round that a node has seen begin."""

    number: int
    round_id: str
    """Empty if the node was not a member. Its ``size`` is then only an estimate, and the value is not stored."""
    size: int
    place: int
    """The index of the round's store in the endpoint's list."""
    witness: str
    """The id of the node."""


class NodeState(StoredValue, frozen=True):
    """What is known of one node. It writes this itself; others only mark it as dead."""

    status: Literal["live", "left", "dead"]
    seq: int
    arrival: int
    ttl: float
    announce_id: str
    """Random and new with each announce."""
    version: int
    """Grows when the node announces itself, withdraws or dies; the highest version holds."""
    keep_alives: int = 0

    @classmethod
    def decode(cls, stored: bytes, key: str) -> NodeState:
        """See :meth:`StoredValue.decode`."""
        return LogEntry.empty().node if _FIRST_FORMAT.match(stored) else super().decode(stored, key)

    @property
    def stamp(self) -> str:
        """Changes with each keep-alive."""
        return f"{self.announce_id}.{self.keep_alives}"

    def refuses(self, seq: int, status: str) -> bool:
        """Whether an announce (``live``) or a withdraw (``left``) with this ``seq`` comes too late."""
        if self.status == "dead":  # the record has expired, so there is nothing newer to protect
            return False
        if seq == self.seq:  # an announce that was delayed must not undo the withdraw that followed it
            return self.status == "left" and status == "live"
        return seq < self.seq

    def died(self) -> NodeState:
        """The same node, dead."""
        return replace(self, status="dead", version=self.version + 1)

    def kept_alive(self, ttl: float) -> NodeState:
        """The same node after one more keep-alive."""
        return replace(self, keep_alives=self.keep_alives + 1, ttl=ttl)


class LogEntry(StoredValue, frozen=True):
    """One change of membership."""

    node_id: str
    """Empty if nothing changed: a number that was taken must be filled."""
    node: NodeState
    record: bytes = b""

    @classmethod
    def decode(cls, stored: bytes, key: str) -> LogEntry:
        """See :meth:`StoredValue.decode`."""
        return cls.empty() if _FIRST_FORMAT.match(stored) else super().decode(stored, key)

    @classmethod
    def empty(cls) -> LogEntry:
        """An entry without a change."""
        nobody = NodeState(status="dead", seq=0, arrival=0, ttl=0.0, announce_id=random_word(), version=0)
        return cls(node_id="", node=nobody)


class LogSnapshot(StoredValue, frozen=True):
    """The latest entry of each node; replaces all entries up to ``position``."""

    position: int
    entries: tuple[LogEntry, ...]
    write_id: str
