"""Reads the membership of a run from the store, and marks silent nodes as dead.

The writer of an entry of the log first takes its number from a counter, so an entry may appear after a later one.
:mod:`.membership` has the rules.

That counter gives the length of the log. The reader's *position* is the highest number that it has looked at. The log
may be shortened or replaced between two reads. A reader notices that by reading the last entry that it has found again.
"""

from __future__ import annotations

import math
from collections.abc import Mapping
from time import monotonic
from typing import Any

from msgspec.structs import replace

from rdzv_core.backend import Roster
from rdzv_core.errors import RendezvousStateError

from .commands import compare_and_set, peek
from .keys import RunKeys
from .membership import Membership
from .sweeper import Sweeper
from .values import LogEntry, LogSnapshot, NodeState, SilentLeader

CHECKS_PER_TTL = 4
"""How often the nodes' keep-alives are read within the shortest TTL of a node."""
LONGEST_CHECK_INTERVAL = 0.5
"""Seconds. A death must be noticed within one second of the TTL's end."""
PAUSE_FACTOR = 20
"""Where reading the keep-alives takes long, the pause after it is this many times as long."""
BATCH = 512
"""Keys that are read with one command."""
FAR_BEHIND = 16
"""With more new entries than this, a reader first checks that they still exist. Each missing one costs two commands."""
MOST_ENTRIES = 1_000_000
"""New entries of the log that are read at once. A call has no time for more."""

_BATCH_ROUND_TRIPS = 3
"""A batch takes one round trip for ``check``, and two for ``multi_get``. So it pays only for more keys than this."""


class MembershipReader:
    """The membership of one run. Every method gets the client to use. Not thread-safe.

    If a call of it was abandoned after a timeout, that thread may still use the reader: take a new one.
    """

    def __init__(self, keys: RunKeys) -> None:
        self._keys = keys
        self._start_over()

    def _start_over(self) -> None:
        self.membership = Membership()
        self.sweeper = Sweeper(self._keys, self.membership)
        self._last_entry: tuple[int, bytes] | None = None  # its number, and its stored bytes
        self._checked_at = -math.inf
        self._check_took = 0.0

    @property
    def next_entry_key(self) -> str:
        """The key that appears with the next change of membership."""
        return self._keys.log_entry(self.membership.position + 1)

    @property
    def until_next_check(self) -> float:
        """Seconds until the keep-alives should be read again."""
        interval = min(self.membership.shortest_ttl / CHECKS_PER_TTL, LONGEST_CHECK_INTERVAL)
        return self._checked_at + max(interval, self._check_took * PAUSE_FACTOR) - monotonic()

    def read(self, client: Any, *, silent_leader: SilentLeader | None = None) -> Roster:
        """Read what has changed: one command if nothing has, and at times the keep-alives of all nodes.

        Args:
            client: A client of the store.
            silent_leader: A node whose lease has expired. Its silence counts from the last renewal of the lease, and
                is checked at once. So a dead leader leaves the roster when its lease ends.
        """
        self._read_log(client)
        if silent_leader is not None:
            self.membership.saw_earlier(silent_leader.node_id, silent_leader.stamp, silent_leader.since)
        if silent_leader is not None or self.until_next_check <= 0:
            self._check_nodes(client)
        return self.membership.roster(monotonic())

    # --- the log

    def _read_log(self, client: Any) -> None:
        """Apply the entries that are new."""
        length = int(peek(client, self._keys.log) or 0)  # the counter is missing while the log is empty
        if length == self.membership.position and not self.membership.missing:  # nothing is left to read
            return

        # If the log does not continue from the position, start over. Repeat that if a new snapshot comes in between.
        found = self._read_new_entries(client, length)
        while found is None:
            found = self._read_from_snapshot(client, length)

        now = monotonic()
        new_numbers = range(self.membership.position + 1, length + 1)
        awaited_numbers = self.membership.missing.union(new_numbers)
        for number in sorted(awaited_numbers):
            stored = found.get(number)
            if stored is None:
                self.membership.note_missing(number, now)
                continue

            entry = LogEntry.decode(stored, self._keys.log_entry(number))
            self.membership.apply(number, entry, now)

            # Tuples compare by their numbers first: an entry that was missing must not replace a higher last entry.
            if self._last_entry is None or (number, stored) > self._last_entry:
                self._last_entry = number, stored

    def _read_new_entries(self, client: Any, length: int) -> dict[int, bytes] | None:
        """Return the new entries by number, or None if the reader must start over from the snapshot."""
        if length < self.membership.position:  # the counter has gone back, so this is a new log
            return None

        # Without a last entry, nothing can show that this is still the same log. So start over if there is any news.
        if self._last_entry is None:
            if length != self.membership.position:  # there are new entries
                return None
            late_entries = self._read_entries(client, length)  # those that were missing, and have come since
            return None if late_entries else {}  # None starts over; {} says that nothing is new

        # If the reader is far behind, a snapshot may have replaced its new entries, and looking for deleted entries is
        # slow. So it first checks that its last entry is still there.
        last_number, last_stored = self._last_entry
        is_far_behind = length - last_number > FAR_BEHIND
        if is_far_behind and peek(client, self._keys.log_entry(last_number)) != last_stored:
            return None

        found = self._read_entries(client, length, last_number)  # reads the last entry again, with the new ones
        is_same_log = found.get(last_number) == last_stored
        return found if is_same_log else None

    def _read_from_snapshot(self, client: Any, length: int) -> dict[int, bytes] | None:
        """Start over from the snapshot, and return the entries after it.

        Return None if a newer snapshot may have replaced some of these entries meanwhile.
        """
        self._start_over()
        snapshot_key = self._keys.log_snapshot
        snapshot = peek(client, snapshot_key)
        if snapshot is not None:
            self.membership.restore(LogSnapshot.decode(snapshot, snapshot_key), monotonic())

        # The last entry of a snapshot stays in the store, so that readers can recognize the log.
        position = self.membership.position
        if position != 0:  # there is a snapshot
            entry = peek(client, self._keys.log_entry(position))
            if entry is not None:
                self._last_entry = position, entry

        found = self._read_entries(client, length)
        entries_after_snapshot = length - position
        is_complete = len(found) == entries_after_snapshot
        if is_complete:
            return found

        # Some entries are missing. If the snapshot is still the same, nobody has deleted them: they are yet to come.
        return found if peek(client, snapshot_key) == snapshot else None

    def _read_entries(self, client: Any, length: int, *also: int) -> dict[int, bytes]:
        """Read the entries that were missing, those that are new, and ``also`` these."""
        if length - self.membership.position > MOST_ENTRIES:
            raise RendezvousStateError(
                f"The key '{self._keys.log}' says that {length} nodes have joined or left, which is impossible. "
                "Another program has written it: choose another run id.",
                backend="c10d",
            )
        numbers = [*sorted(self.membership.missing), *range(self.membership.position + 1, length + 1), *also]
        return read_many(client, {number: self._keys.log_entry(number) for number in numbers})

    # --- keep-alives

    def _check_nodes(self, client: Any) -> None:
        """Read the keep-alives of all live nodes, and mark those as dead that were silent for their TTL."""
        began = monotonic()
        live = self.membership.live
        stored = read_many(client, {node_id: self._keys.node(node_id) for node_id in live})
        now = monotonic()
        self._checked_at = now
        self._check_took = now - began

        alive: dict[str, NodeState] = {}
        for node_id, known in live.items():  # the log calls these nodes live, but their own keys may know better
            if node_id in stored:
                node = NodeState.decode(stored[node_id], self._keys.node(node_id))
            else:  # the leader has deleted the key, which it does only after the node has left or died
                node = replace(known, status="dead")

            if node.status == "live":
                alive[node_id] = node
                self.membership.saw(node_id, node.stamp, now)  # a new stamp ends the node's silence
            else:
                self.membership.remove(node_id, node, now)

        # Judge by the start of the read: a slow read must not count as a node's silence.
        for node_id in self.membership.expired(alive, began):
            self._mark_dead(client, node_id, alive[node_id], stored[node_id])

    def _mark_dead(self, client: Any, node_id: str, node: NodeState, stored: bytes) -> None:
        dead = node.died()
        _, written = compare_and_set(client, self._keys.node(node_id), stored, dead.encode())
        if not written:
            return  # it has just sent a keep-alive
        self.membership.remove(node_id, dead, monotonic())
        number = client.add(self._keys.log, 1)
        client.set(self._keys.log_entry(number), LogEntry(node_id=node_id, node=dead).encode())


def read_many[Name: (int, str)](client: Any, keys: Mapping[Name, str]) -> dict[Name, bytes]:
    """Read several keys, and leave out those that are missing. Mostly two commands for each :data:`BATCH`."""
    names = list(keys)
    found: dict[Name, bytes] = {}
    for start in range(0, len(names), BATCH):
        batch = names[start : start + BATCH]
        values = _read_batch(client, [keys[name] for name in batch])
        for name, value in zip(batch, values, strict=True):
            if value is not None:
                found[name] = value
    return found


def _read_batch(client: Any, keys: list[str]) -> list[bytes | None]:
    """Return the values of the keys, with None for each missing one."""
    if len(keys) <= _BATCH_ROUND_TRIPS:
        return [peek(client, key) for key in keys]
    if client.check(keys):
        return [bytes(value) for value in client.multi_get(keys)]

    # multi_get() would block until the missing keys appear. So narrow them down by halves.
    half = len(keys) // 2
    return _read_batch(client, keys[:half]) + _read_batch(client, keys[half:])
