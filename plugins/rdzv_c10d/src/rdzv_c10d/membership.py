"""The membership of a run as one reader knows it: which nodes are alive, and which have left.

Each announce and withdraw adds an entry to a log. A counter numbers the entries, which gives the order of arrival, and
the key of the next entry wakes waiters. Each node also counts its keep-alives under a key of its own.

A reader applies the log, and then watches the keep-alives. If a node's counter stays the same for the node's TTL, the
reader marks the node as dead by compare-and-set. That fails if the node has sent a keep-alive after all. If it
succeeds, the node's next keep-alive fails. So all readers agree who is alive, whatever their clocks say.
"""

from __future__ import annotations

import math
from collections.abc import Mapping

from rdzv_core.backend import Roster, RosterEntry

from .values import LogEntry, LogSnapshot, NodeState, announce_id_of, first_seen, random_word

MISSING_ENTRY_TIMEOUT = 60.0
"""Seconds that the writer of an entry has between taking its number and writing it."""


class Membership:
    """The log, applied. Does no I/O and reads no clock. Not thread-safe.

    Attributes:
        position: The highest entry number that was looked at.
        missing: Numbers up to ``position`` whose entries were not there yet. The reader looks for them again.
    """

    def __init__(self) -> None:
        self.position = 0
        self.missing: set[int] = set()
        self._missing_since: dict[int, float] = {}
        self._latest: dict[str, LogEntry] = {}  # by node: its entry with the highest version
        self._stamps: dict[str, tuple[str, float]] = {}  # by node: its stamp, and when that was first seen
        self._forgotten: set[str] = set()  # nodes that were dropped from _latest, until take_forgotten() is called

        # The roster's version is (_reader_id, _changes). With the id, the versions of two readers are never equal.
        self._reader_id = random_word()
        self._changes = 0
        self._roster: Roster | None = None

    @property
    def live(self) -> dict[str, NodeState]:
        """The nodes that are alive."""
        return {node_id: entry.node for node_id, entry in self._latest.items() if entry.node.status == "live"}

    @property
    def node_ids(self) -> tuple[str, ...]:
        """All nodes that are alive, or were until lately."""
        return tuple(self._latest)

    @property
    def shortest_ttl(self) -> float:
        """The shortest TTL of a live node; infinity if there is none."""
        return min((node.ttl for node in self.live.values()), default=math.inf)

    def roster(self, now: float) -> Roster:
        """The live nodes in order of arrival, and those that withdrew within their TTL."""
        self._forget_gone(now)
        if self._roster is None:
            self._roster = self._build_roster()
        return self._roster

    def _build_roster(self) -> Roster:
        records = [
            RosterEntry(node_id=node_id, arrival=node.arrival, record=self._latest[node_id].record)
            for node_id, node in self.live.items()
        ]
        records.sort(key=lambda entry: entry.arrival)
        withdrawn = frozenset(node_id for node_id, entry in self._latest.items() if entry.node.status == "left")
        return Roster(version=(self._reader_id, self._changes), records=tuple(records), withdrawn=withdrawn)

    # --- the log

    def apply(self, number: int, entry: LogEntry, now: float) -> None:
        """Apply one entry. Entries may come in any order, since only the highest version of each node counts."""
        self.position = max(self.position, number)
        self.missing.discard(number)
        self._missing_since.pop(number, None)
        if not entry.node_id:  # an empty entry: its writer had taken the number, but had no change to report
            return

        known = self._latest.get(entry.node_id)
        if known is None or entry.node.version > known.node.version:
            self._latest[entry.node_id] = entry
            self.saw(entry.node_id, entry.node.stamp, now)  # the node's silence counts from now
            self._changed()

    def note_missing(self, number: int, now: float) -> None:
        """An entry is not there: its writer is about to write it, or has died."""
        self.position = max(self.position, number)
        missing_since = self._missing_since.setdefault(number, now)  # the first call for this entry stores the time
        if now - missing_since < MISSING_ENTRY_TIMEOUT:
            self.missing.add(number)
        else:  # the writer has probably died, so stop looking for the entry
            self.missing.discard(number)

    def snapshot(self) -> LogSnapshot:
        """All entries up to the position, summed up."""
        return LogSnapshot(position=self.position, entries=tuple(self._latest.values()), write_id=random_word())

    def restore(self, snapshot: LogSnapshot, now: float) -> None:
        """Begin with a snapshot."""
        self.position = snapshot.position
        for entry in snapshot.entries:
            self.apply(snapshot.position, entry, now)

    # --- keep-alives

    def saw(self, node_id: str, stamp: str, now: float) -> None:
        """A live node has this stamp now."""
        first_seen(self._stamps, node_id, stamp, now)  # stores stamp and time, unless the stamp is the same as before

    def saw_earlier(self, node_id: str, stamp: str, since: float) -> None:
        """Backdate a node's last keep-alive: the lease shows that the node has had this stamp since ``since``."""
        if node_id not in self._stamps:
            return
        known_stamp, _ = self._stamps[node_id]
        # If the node has announced itself again since it wrote the lease, the lease says nothing about its silence.
        if announce_id_of(known_stamp) == announce_id_of(stamp):
            self._stamps[node_id] = stamp, since

    def expired(self, nodes: Mapping[str, NodeState], now: float) -> list[str]:
        """Those of ``nodes`` that have sent no keep-alive for their TTL."""
        return [node_id for node_id, node in nodes.items() if self._silent_for(node_id, now) >= node.ttl]

    def _silent_for(self, node_id: str, now: float) -> float:
        _stamp, since = self._stamps[node_id]
        return now - since

    def remove(self, node_id: str, node: NodeState, now: float) -> None:
        """A live node has left, or is dead."""
        self._latest[node_id] = LogEntry(node_id=node_id, node=node)
        self._stamps[node_id] = node.stamp, now
        self._changed()

    def take_forgotten(self) -> set[str]:
        """Return, once, the nodes that have been gone for their TTL."""
        forgotten, self._forgotten = self._forgotten, set()
        return forgotten - self._latest.keys()  # some may have joined again

    def _forget_gone(self, now: float) -> None:
        """Forget nodes that have been gone for their TTL."""
        for node_id, entry in tuple(self._latest.items()):
            if entry.node.status != "live" and self._silent_for(node_id, now) >= entry.node.ttl:
                del self._latest[node_id]
                del self._stamps[node_id]
                self._forgotten.add(node_id)
                if entry.node.status == "left":  # the roster lists those that withdrew, but not the dead
                    self._changed()

    def _changed(self) -> None:
        self._changes += 1
        self._roster = None
