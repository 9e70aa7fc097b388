"""Deletes the keys that a run no longer needs, so that neither the store nor a new reader's work grows with time."""

from __future__ import annotations

from collections.abc import Callable
from time import monotonic
from typing import Any

from .keys import RunKeys
from .membership import Membership
from .stores import check_size, compare_and_set, peek
from .values import LogSnapshot, NodeState

ENTRIES_PER_NODE, FEWEST_ENTRIES = 8, 64
"""A snapshot replaces the log if that has more entries than this for each node, and in all."""
CHANGES_KEPT = 32
"""A waiter that is further behind may miss its key. Its next keep-alive shows the new register."""
SWEEP_SECONDS = 0.02
"""How long one sweep deletes. Each key takes a round trip, and the leader waits for its roster meanwhile."""


class Sweeper:
    """The leader's clean-up of one run. Not thread-safe."""

    def __init__(self, keys: RunKeys, membership: Membership) -> None:
        self._keys = keys
        self._membership = membership
        self._entries = _Series(keys.log_entry, keys.first_log_entry)
        self._changes = _Series(keys.change, keys.first_change)
        self._snapshot_at = 0
        self._gone: set[str] = set()  # nodes that the snapshot no longer has

    def sweep(self, client: Any, changes: int) -> None:
        """Delete for a moment, if there is something to delete. The register has had so many ``changes``."""
        self._take_snapshot(client)
        deadline = monotonic() + SWEEP_SECONDS
        while self._gone and monotonic() < deadline:
            key = self._keys.node(self._gone.pop())
            if (stored := peek(client, key)) is not None and NodeState.decode(stored, key).status != "live":
                client.delete_key(key)
        self._changes.delete_below(client, (changes // CHANGES_KEPT - 1) * CHANGES_KEPT, deadline)
        self._entries.delete_below(client, self._snapshot_at, deadline)  # readers know the log by its last entry

    def delete_all(self, client: Any, changes: int) -> None:
        """Delete the log, the nodes, and the keys of all ``changes``."""
        for node_id in (*self._membership.node_ids, *self._membership.take_forgotten()):
            client.delete_key(self._keys.node(node_id))
        self._entries.delete_all(client, self._membership.position)
        self._changes.delete_all(client, changes)
        client.delete_key(self._keys.log_snapshot)
        client.delete_key(self._keys.log)

    def _take_snapshot(self, client: Any) -> None:
        membership, key = self._membership, self._keys.log_snapshot
        most = max(FEWEST_ENTRIES, ENTRIES_PER_NODE * len(membership.live))
        if membership.missing or membership.position - self._snapshot_at < most:
            return
        stored = peek(client, key)
        if stored is None or LogSnapshot.decode(stored, key).position < membership.position:
            snapshot = check_size(membership.snapshot().encode(), "The membership log")
            if not compare_and_set(client, key, stored, snapshot)[1]:
                return
            self._gone |= membership.take_forgotten()
        self._snapshot_at = membership.position


class _Series:
    """Numbered keys, which are deleted in order. The store has the first number, so the next leader goes on there."""

    def __init__(self, key_of: Callable[[int], str], key_of_first: str) -> None:
        self._key_of = key_of
        self._key_of_first = key_of_first
        self._first = 0

    def delete_below(self, client: Any, end: int, deadline: float) -> None:
        if self._first >= end:
            return
        for number in range(self._read_first(client, end), end):
            client.delete_key(self._key_of(number))
            self._first = number + 1
            if monotonic() >= deadline:
                break
        client.set(self._key_of_first, str(self._first))

    def delete_all(self, client: Any, last: int) -> None:
        for number in range(self._read_first(client, last), last + 1):
            client.delete_key(self._key_of(number))
        client.delete_key(self._key_of_first)

    def _read_first(self, client: Any, end: int) -> int:
        first = int(peek(client, self._key_of_first) or 0)
        self._first = first if 0 <= first <= end else 0  # else it belongs to an earlier run with this id
        return self._first
