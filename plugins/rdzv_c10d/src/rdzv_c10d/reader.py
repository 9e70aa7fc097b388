"""Reads the membership of a run from the store, marks silent nodes as dead, and keeps the log short."""

from __future__ import annotations

import math
from collections.abc import Mapping
from time import monotonic
from typing import Any, TypeVar

from rdzv_core.backend import Roster
from rdzv_core.errors import RendezvousStateError

from .keys import RunKeys
from .membership import Membership
from .stores import check_size, compare_and_set, peek
from .values import LogEntry, LogSnapshot, NodeState

CHECKS_PER_TTL = 4
"""How often the nodes' keep-alives are read within the shortest TTL of a node."""
LONGEST_CHECK_INTERVAL = 0.5
"""Seconds. A death must be noticed within one second of the TTL's end."""
PAUSE_FACTOR = 20
"""Where reading the keep-alives takes long, the pause after it is this many times as long."""
BATCH = 512
"""Keys that are read with one command."""
ENTRIES_PER_NODE, FEWEST_ENTRIES = 8, 512
"""The log is shortened if it has more entries than this for each node, and in all."""
MOST_ENTRIES = 1_000_000
"""New entries of the log that are read at once. A call has no time for more."""

_Name = TypeVar("_Name", int, str)


class MembershipReader:
    """The membership of one run. Every method gets the client to use. Not thread-safe.

    If a call of it was abandoned after a timeout, that thread may still use the reader: take a new one.
    """

    def __init__(self, keys: RunKeys) -> None:
        self._keys = keys
        self._dropped = 0  # entries up to this number are no longer stored
        self._start_over()

    def _start_over(self) -> None:
        self.membership = Membership()
        self._last_entry: tuple[int, bytes] | None = None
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

    def read(
        self, client: Any, *, shorten: bool = False, silent_leader: tuple[str, str, float] | None = None
    ) -> Roster:
        """Read what has changed: one command if nothing has, and at times the keep-alives of all nodes.

        Args:
            client: A client of the store.
            shorten: Also replace the log's first entries by a snapshot, if there are many.
            silent_leader: A node whose lease has expired, its stamp, and since when it has had that stamp.
        """
        self._read_log(client)
        if silent_leader is not None:
            self.membership.saw_earlier(*silent_leader)
        if silent_leader is not None or self.until_next_check <= 0:
            self._check_nodes(client)
        if shorten:
            self._shorten_log(client)
        return self.membership.roster(monotonic())

    # --- the log

    def _read_log(self, client: Any) -> None:
        """Apply the entries that are new."""
        length = int(peek(client, self._keys.log) or 0)
        if length < self.membership.position:
            self._start_over()  # the store has lost entries
        if length - self.membership.position > MOST_ENTRIES:
            raise RendezvousStateError(
                f"The key '{self._keys.log}' says that {length} nodes have joined or left, which cannot be. Another "
                "program has written it: choose another run id.",
                backend="c10d",
            )
        if length == self.membership.position and not self.membership.missing:
            return
        found = self._read_entries(client, length)
        if self._last_entry is not None and found.get(self._last_entry[0]) != self._last_entry[1]:
            self._start_over()  # the log was shortened beyond my position, or is a new one
            found = self._read_entries(client, length)
        if self.membership.position == 0 and (stored := peek(client, self._keys.log_snapshot)) is not None:
            self.membership.restore(LogSnapshot.decode(stored, self._keys.log_snapshot), monotonic())
        now = monotonic()
        for number in sorted(self.membership.missing | set(range(self.membership.position + 1, length + 1))):
            if number in found:
                self.membership.apply(number, LogEntry.decode(found[number], self._keys.log_entry(number)), now)
                self._last_entry = number, found[number]
            else:
                self.membership.note_missing(number, now)

    def _read_entries(self, client: Any, length: int) -> dict[int, bytes]:
        """The new entries, and the last one that was applied."""
        numbers = {*range(self.membership.position + 1, length + 1), *self.membership.missing}
        if self._last_entry is not None:
            numbers.add(self._last_entry[0])
        return read_many(client, {number: self._keys.log_entry(number) for number in sorted(numbers)})

    def _shorten_log(self, client: Any) -> None:
        snapshot = self.membership.snapshot()
        most = max(FEWEST_ENTRIES, ENTRIES_PER_NODE * len(snapshot.entries))
        if self.membership.missing or snapshot.position - self._dropped < most:
            return
        key = self._keys.log_snapshot
        stored = peek(client, key)
        if stored is not None:
            self._dropped = max(self._dropped, LogSnapshot.decode(stored, key).position)
            if self._dropped >= snapshot.position:
                return
        if not compare_and_set(client, key, stored, check_size(snapshot.encode(), "The membership log"))[1]:
            return
        for number in range(self._dropped + 1, snapshot.position):  # the last one stays: readers know the log by it
            client.delete_key(self._keys.log_entry(number))
        self._dropped = snapshot.position - 1

    # --- keep-alives

    def _check_nodes(self, client: Any) -> None:
        """Read the keep-alives of all live nodes, and mark those as dead that were silent for their TTL."""
        began = monotonic()
        live = self.membership.live
        stored = read_many(client, {node_id: self._keys.node(node_id) for node_id in live})
        now = monotonic()
        self._checked_at, self._check_took = now, now - began
        alive: dict[str, NodeState] = {}
        for node_id, known in live.items():
            node = NodeState.decode(stored[node_id], self._keys.node(node_id)) if node_id in stored else known.died()
            if node.status == "live":
                alive[node_id] = node
                self.membership.saw(node_id, node.stamp, now)
            else:
                self.membership.remove(node_id, node, now)
        for node_id in self.membership.expired(alive, began):
            self._mark_dead(client, node_id, alive[node_id], stored[node_id])

    def _mark_dead(self, client: Any, node_id: str, node: NodeState, stored: bytes) -> None:
        dead = node.died()
        if not compare_and_set(client, self._keys.node(node_id), stored, dead.encode())[1]:
            return  # it has just sent a keep-alive
        self.membership.remove(node_id, dead, monotonic())
        number = client.add(self._keys.log, 1)
        client.set(self._keys.log_entry(number), LogEntry(node_id=node_id, node=dead).encode())


def read_many(client: Any, keys: Mapping[_Name, str]) -> dict[_Name, bytes]:
    """Read several keys, and leave out those that are missing. Mostly two commands for each :data:`BATCH`."""
    names = list(keys)
    found: dict[_Name, bytes] = {}
    for start in range(0, len(names), BATCH):
        batch = names[start : start + BATCH]
        values = _fetch(client, [keys[name] for name in batch])
        found.update((name, value) for name, value in zip(batch, values, strict=True) if value is not None)
    return found


def _fetch(client: Any, keys: list[str]) -> list[bytes | None]:
    if len(keys) <= 1:
        return [peek(client, key) for key in keys]
    if client.check(keys):
        return [bytes(value) for value in client.multi_get(keys)]
    half = len(keys) // 2  # multi_get would wait for the missing keys
    return _fetch(client, keys[:half]) + _fetch(client, keys[half:])
