"""Deletes the keys that a run no longer needs, so that neither the store nor a new reader's work grows with time."""

from __future__ import annotations

from collections.abc import Callable
from time import monotonic
from typing import Any

from .commands import check_size, compare_and_set, peek
from .keys import RunKeys
from .membership import Membership
from .values import LogSnapshot, NodeState

ENTRIES_PER_NODE = 8
"""A snapshot replaces the log when that has this many new entries for each live node."""
FEWEST_ENTRIES = 64
"""Fewer new entries are not worth a snapshot, however small the run is."""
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
        self._snapshot_at = 0  # the number of the last log entry that a snapshot is known to cover
        self._gone: set[str] = set()  # nodes that the snapshot no longer has, and whose keys are yet to be deleted

    def sweep(self, client: Any, changes: int) -> None:
        """Delete old keys for up to :data:`SWEEP_SECONDS`.

        These are the keys of nodes that have gone, log entries that a snapshot of the membership has replaced, and the
        numbered keys that woke the nodes at changes of the run's state. ``changes`` is the number of the latest change.
        """
        self._take_snapshot(client)
        deadline = monotonic() + SWEEP_SECONDS
        self._delete_gone_nodes(client, deadline)

        # Keys of changes are deleted in whole blocks, so that most sweeps send nothing. The block that is being filled
        # stays, and so does the full block before it.
        current_block = changes // CHANGES_KEPT
        first_change_kept = (current_block - 1) * CHANGES_KEPT
        self._changes.delete_below(client, first_change_kept, deadline)

        # The snapshot's last entry stays: readers read it again to check that the log is still the same one.
        self._entries.delete_below(client, self._snapshot_at, deadline)

    def _delete_gone_nodes(self, client: Any, deadline: float) -> None:
        while self._gone and monotonic() < deadline:
            key = self._keys.node(self._gone.pop())
            stored = peek(client, key)
            # The node may have joined again since the snapshot, and then its key must stay.
            if stored is not None and NodeState.decode(stored, key).status != "live":
                client.delete_key(key)

    def delete_all(self, client: Any, changes: int) -> None:
        """Delete the log, the nodes, and the keys of all ``changes``."""
        for node_id in (*self._membership.node_ids, *self._membership.take_forgotten()):
            client.delete_key(self._keys.node(node_id))
        self._entries.delete_all(client, self._membership.position)
        self._changes.delete_all(client, changes)
        client.delete_key(self._keys.log_snapshot)
        client.delete_key(self._keys.log)

    def _take_snapshot(self, client: Any) -> None:
        """Store a snapshot if the log has grown enough. ``position`` is the number of the last entry that it covers."""
        membership = self._membership
        enough_entries = max(FEWEST_ENTRIES, ENTRIES_PER_NODE * len(membership.live))
        new_entries = membership.position - self._snapshot_at
        if new_entries < enough_entries:
            return
        if membership.missing:  # some numbers have no entry yet. If it came later, the snapshot would hide it
            return

        key = self._keys.log_snapshot
        stored = peek(client, key)
        # An earlier leader may have stored a snapshot that already covers as much.
        previous = None if stored is None else LogSnapshot.decode(stored, key)
        is_outdated = previous is None or previous.position < membership.position
        if is_outdated:
            snapshot = check_size(membership.snapshot().encode(), "The membership log")
            _, written = compare_and_set(client, key, expected=stored, new=snapshot)
            if not written:  # another node has just written one
                return
            self._gone |= membership.take_forgotten()
        self._snapshot_at = membership.position


class _Series:
    """Numbered keys, which are deleted in order.

    The lowest number that is left is stored under ``key_of_first``, so that the next leader can go on from there.
    """

    def __init__(self, key_of: Callable[[int], str], key_of_first: str) -> None:
        self._key_of = key_of
        self._key_of_first = key_of_first
        self._first = 0

    def delete_below(self, client: Any, end: int, deadline: float) -> None:
        """Delete the keys with numbers below ``end``, as many as is possible until ``deadline``."""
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
        self._first = first if 0 <= first <= end else 0  # a number out of range is from an earlier run with this id
        return self._first
