"""Reads and writes the history of a run: the entries that say what has happened, which stay after the run has ended.

Each entry is a key with a random name, and the revisions that created the keys give their order. The entries share a
lease, so one renewal keeps them all.
"""

from __future__ import annotations

import secrets

from rdzv_core.backend import HISTORY_LENGTH

from .gateway import Delete, Gateway, KeyValue, Put, Range, RangeReply, Txn, seconds_of, whole_seconds
from .keys import RunKeys

_MOST_DELETED = 60  # entries in one transaction; etcd allows 128 steps
_WRITE = "write the history"  # for errors


class History:
    """The history of one run."""

    def __init__(self, gateway: Gateway, keys: RunKeys) -> None:
        self._gateway = gateway
        self._keys = keys
        self._last_written: dict[bytes, bytes] = {}  # maps only the last entry of this client to its key

    def read(self) -> tuple[bytes, ...]:
        """Return the entries, oldest first."""
        found, _ = self._gateway.range("read the history", Range.under(self._keys.history))
        return tuple(kv.value for kv in _oldest_first(found))

    def add(self, entry: bytes, keep: float) -> None:
        """Add an entry, and keep the history for ``keep`` more seconds. An empty entry is not stored."""
        random_name = secrets.token_hex(8)
        key = self._keys.history + random_name.encode()
        found, _ = self._gateway.range(_WRITE, Range.under(self._keys.history, keys_only=True))
        entries = _oldest_first(found)

        # Renew the lease of the newest entry. But the length of a lease is fixed, so another ``keep`` needs a new one.
        lease = self._lease_of(entries[-1]) if entries else 0  # 0 is no lease, and has the length 0
        has_right_length = seconds_of(lease) == whole_seconds(keep)
        is_renewed = has_right_length and self._gateway.keep_alive(_WRITE, lease)
        if not is_renewed:
            lease = self._gateway.grant(_WRITE, whole_seconds(keep))

        if entry:
            self._gateway.txn(_WRITE, Txn([], then=[Put(key, bytes(entry), lease)]))
            self._last_written = {bytes(entry): key}

        # Delete the oldest entries beyond the limit. If they are too many for one transaction, later calls go on.
        older_to_keep = HISTORY_LENGTH - 1  # the new entry counts too
        surplus = entries[:-older_to_keep]
        if surplus:
            self._gateway.txn(_WRITE, Txn([], then=[Delete(kv.key) for kv in surplus[:_MOST_DELETED]]))

    def find_key(self, entry: bytes) -> bytes | None:
        """Return the key of an entry. That needs no request if it is the last one that this client has written."""
        if key := self._last_written.get(entry):
            return key
        found, _ = self._gateway.range(_WRITE, Range.under(self._keys.history))
        return next((kv.key for kv in _oldest_first(found) if kv.value == entry), None)

    def delete(self, key: bytes) -> None:
        """Delete the entry with this key."""
        self._gateway.txn(_WRITE, Txn([], then=[Delete(key)]))

    def _lease_of(self, entry: KeyValue) -> int:
        """Return the lease of an entry that was read with ``keys_only``; 0 if the entry has expired since."""
        if entry.lease:
            return entry.lease

        # etcd 3.7 leaves the lease out if only keys are read, so read the whole entry.
        found, _ = self._gateway.range(_WRITE, Range(entry.key))
        return 0 if found.only is None else found.only.lease


def _oldest_first(found: RangeReply) -> list[KeyValue]:
    return sorted(found.kvs, key=lambda kv: kv.create_revision)
