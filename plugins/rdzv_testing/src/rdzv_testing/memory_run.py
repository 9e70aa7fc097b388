"""The data of one run in a :class:`rdzv_testing.memory.MemoryStore`, and the rules by which it changes.

Each change raises the roster's revision. A reader that says which revision it has seen gets only the later changes.
"""

from __future__ import annotations

import enum
import heapq
import math
from collections.abc import Hashable, Iterable
from dataclasses import dataclass, field

from rdzv_core.backend import KeepAliveAnswer, Roster, RosterEntry

_DEPARTURES_KEPT = 4096
"""The number of departures kept to answer with changes; a reader that is further behind gets the whole roster."""


class Change(enum.Enum):
    """The kinds of changes in the store."""

    REGISTER = "register"
    """The register was written, lost or rolled back, or has expired."""
    ROSTER = "roster"
    """A record was added, changed or removed, or has expired."""
    LEASE = "lease"
    """A leader gave its lease up. (A lease that expires is no change: all nodes know when.)"""


@dataclass(slots=True)
class Register:
    """The register. It has no expiry (infinity) until a node sets one."""

    state: bytes
    token: str
    expires: float


@dataclass(slots=True)
class Record:
    """The record of a live node."""

    seq: int
    record: bytes
    expires: float
    arrival: int
    added_in: int
    """The roster's revision when the record was added."""
    changed_in: int
    """The roster's revision when these bytes were announced."""


@dataclass(slots=True)
class Tombstone:
    """The mark of a node that has withdrawn."""

    seq: int
    expires: float


@dataclass(slots=True)
class Lease:
    """The leader's lease."""

    owner: str
    expires: float


@dataclass(slots=True)
class PageGroup:
    """Pages that were published together."""

    pages: tuple[bytes, ...]
    expires: float


@dataclass(slots=True)
class Departure:
    """A record that is gone, with the revisions of the roster that added and removed it."""

    node_id: str
    added_in: int
    removed_in: int


@dataclass(slots=True)
class Run:
    """The data of one run. The caller has the lock and the clock."""

    incarnation: str
    """A random word that changes after data loss, so that old versions are invalid."""
    register: Register | None = None
    writes: int = 0
    history: list[bytes] = field(default_factory=list)
    history_expires: float = 0.0
    records: dict[str, Record] = field(default_factory=dict)
    """By id, in the order of their last announce. So :meth:`_changed_since` needs to look only at the last ones."""
    arrivals: int = 0
    """The number of records that were ever added."""
    revision: int = 0
    """The number of changes of the roster."""
    departures: list[Departure] = field(default_factory=list)
    """The records that were removed, oldest first: to tell a reader which nodes have gone since its revision."""
    departures_since: int = 0
    """Departures up to this revision are forgotten."""
    record_expiries: list[tuple[float, str]] = field(default_factory=list)
    """A heap of times and node ids. Each record has an entry that is not later than its expiry.

    Entries are not updated when a record is renewed or removed. :meth:`next_expiry` does that when they reach the top.
    """
    tombstones: dict[str, Tombstone] = field(default_factory=dict)
    tombstone_expiries: list[tuple[float, str]] = field(default_factory=list)
    """A heap of times and node ids."""
    lease: Lease | None = None
    leases_given_up: int = 0
    pages: dict[str, PageGroup] = field(default_factory=dict)

    @property
    def version(self) -> tuple[str, int]:
        """The version of the roster, as readers get it."""
        return self.incarnation, self.revision

    # --- records

    def put(self, node_id: str, seq: int, record: bytes, expires: float) -> bool:
        """Store a record. Return False if the stored one is newer, or the node has withdrawn since."""
        stored = self.records.get(node_id)
        if stored is not None and seq < stored.seq:
            return False
        tombstone = self.tombstones.get(node_id)
        if tombstone is not None and seq <= tombstone.seq:  # at the same seq, the withdrawal wins
            return False

        self.records.pop(node_id, None)  # so that it moves to the end of the dict
        self.tombstones.pop(node_id, None)
        self.revision += 1

        if stored is None:
            self.arrivals += 1
            arrival = self.arrivals
            added_in = self.revision
        else:  # a node keeps its place in the order of arrival
            arrival = stored.arrival
            added_in = stored.added_in
        self.records[node_id] = Record(seq, record, expires, arrival, added_in, changed_in=self.revision)

        # The heap needs a new entry only if the record has none that is early enough.
        if stored is None or expires < stored.expires:
            heapq.heappush(self.record_expiries, (expires, node_id))
        return True

    def renew(self, node_id: str, seq: int, expires: float) -> bool:
        """Renew a record. Return False if there is none with exactly this ``seq``."""
        stored = self.records.get(node_id)
        if stored is None or stored.seq != seq:
            return False

        if expires < stored.expires:  # the record's entry in the heap may be too late now
            heapq.heappush(self.record_expiries, (expires, node_id))
        stored.expires = expires
        return True

    def withdraw(self, node_id: str, seq: int, expires: float) -> bool:
        """Replace a record by a tombstone. Return False if the stored record or tombstone is newer."""
        stored = self.records.get(node_id)
        if stored is not None and seq < stored.seq:
            return False
        tombstone = self.tombstones.get(node_id)
        if tombstone is not None and seq < tombstone.seq:
            return False

        self.tombstones[node_id] = Tombstone(seq, expires)
        heapq.heappush(self.tombstone_expiries, (expires, node_id))
        had_record = self.remove(node_id)
        if not had_record:  # remove() has counted no change, but readers must learn of the new tombstone
            self.revision += 1
        return True

    def remove(self, node_id: str) -> bool:
        """Remove a record, and note its departure. Return False if there is none."""
        stored = self.records.pop(node_id, None)
        if stored is None:
            return False
        self.revision += 1
        self.departures.append(Departure(node_id, stored.added_in, removed_in=self.revision))

        if len(self.departures) > _DEPARTURES_KEPT:
            # Forget the older half at once, so that the list is not shifted at each departure.
            half = len(self.departures) // 2
            last_forgotten = self.departures[half - 1]
            self.departures_since = last_forgotten.removed_in
            del self.departures[:half]
        return True

    # --- the roster

    def roster(self, seen: Hashable | None) -> Roster:
        """Return the live records, or only the changes since the version ``seen`` if possible."""
        withdrawn = frozenset(self.tombstones)
        seen_revision = self._revision_of(seen)
        if seen_revision is None:
            return Roster(version=self.version, records=_roster_entries(self.records.items()), withdrawn=withdrawn)

        changed = _roster_entries(self._changed_since(seen_revision))
        gone = self._gone_since(seen_revision)
        return Roster(version=self.version, records=changed, withdrawn=withdrawn, base=seen, gone=gone)

    def _revision_of(self, seen: Hashable | None) -> int | None:
        """Return the revision of a reader's version. None if the version is foreign, or too old to list the changes."""
        match seen:
            case (self.incarnation, int(revision)) if self.departures_since <= revision <= self.revision:
                return revision
            case _:
                return None

    def _changed_since(self, revision: int) -> list[tuple[str, Record]]:
        changed = []
        for node_id, record in reversed(self.records.items()):
            if record.changed_in <= revision:  # all records before it are older still
                break
            changed.append((node_id, record))
        return changed

    def _gone_since(self, revision: int) -> frozenset[str]:
        """Return the nodes that were in the roster at this revision, and are not in it now."""
        departed = (each.node_id for each in self.departures if each.added_in <= revision < each.removed_in)
        return frozenset(node_id for node_id in departed if node_id not in self.records)

    # --- the lease

    def lead(self, node_id: str, expires: float, *, wanted: bool) -> bool:
        """Take, keep or give up the lease. Return whether this node gave it up."""
        is_leader = self._is_leader(node_id)
        if wanted and (self.lease is None or is_leader):
            self.lease = Lease(node_id, expires)
        elif is_leader and not wanted:
            self.lease = None
            self.leases_given_up += 1
            return True
        return False

    def answer(self, node_id: str, now: float, *, known: bool) -> KeepAliveAnswer:
        """Return the answer to an announce or a keep-alive. ``known`` says whether the store has accepted it."""
        return KeepAliveAnswer(
            known=known,
            leads=known and self._is_leader(node_id),
            lease_remaining=0.0 if self.lease is None else self.lease.expires - now,
            token=None if self.register is None else self.register.token,
        )

    def _is_leader(self, node_id: str) -> bool:
        return self.lease is not None and self.lease.owner == node_id

    # --- expiry

    def prolong(self, group: str, expires: float) -> None:
        """Keep the register and a group of pages at least until ``expires``."""
        if self.register is not None:
            self.register.expires = _prolonged(self.register.expires, expires)
        if group in self.pages:
            self.pages[group].expires = _prolonged(self.pages[group].expires, expires)

    def expire_at(self, expires: float) -> None:
        """Let the register and all pages expire at ``expires``."""
        if self.register is not None:
            self.register.expires = expires
        for group in self.pages.values():
            group.expires = expires

    def next_expiry(self) -> float:
        """Return when the next record expires; infinity if none does.

        This also repairs the top of ``record_expiries``, so that the top entry is that of this record afterwards.
        """
        heap = self.record_expiries
        while heap:
            expires, node_id = heap[0]
            stored = self.records.get(node_id)
            if stored is not None and stored.expires == expires:
                return expires

            # The entry is out of date: its record is gone, or was renewed.
            heapq.heappop(heap)
            if stored is not None:  # renewed
                heapq.heappush(heap, (stored.expires, node_id))
        return math.inf

    def sweep(self, now: float) -> set[Change]:
        """Drop what has expired. Return the changes for which waiting clients must be woken."""
        changes: set[Change] = set()
        # next_expiry() also brings the entry of that record to the top of the heap.
        while self.next_expiry() <= now:
            _, node_id = heapq.heappop(self.record_expiries)
            self.remove(node_id)
            changes.add(Change.ROSTER)

        if self.register is not None and self.register.expires <= now:
            self.register = None
            changes.add(Change.REGISTER)

        # The expiry of a lease, a tombstone or a page wakes no client, so it is not among the changes.
        if self.lease is not None and self.lease.expires <= now:
            self.lease = None
        self._sweep_tombstones(now)
        expired_groups = [name for name, group in self.pages.items() if group.expires <= now]
        for name in expired_groups:
            del self.pages[name]
        return changes

    def _sweep_tombstones(self, now: float) -> None:
        heap = self.tombstone_expiries
        while heap and heap[0][0] <= now:
            expires, node_id = heapq.heappop(heap)
            tombstone = self.tombstones.get(node_id)
            if tombstone is not None and tombstone.expires == expires:  # else it was removed or replaced since
                del self.tombstones[node_id]


def _roster_entries(records: Iterable[tuple[str, Record]]) -> tuple[RosterEntry, ...]:
    entries = (RosterEntry(node_id=node_id, arrival=each.arrival, record=each.record) for node_id, each in records)
    return tuple(sorted(entries, key=lambda entry: entry.arrival))


def _prolonged(expires: float, at_least: float) -> float:
    """Return the later time. A new register has no expiry yet, and gets its first one here."""
    return at_least if math.isinf(expires) else max(expires, at_least)
