"""The keys of an ``EtcdStore``, with the v3 API. :mod:`rdzv_etcd.v2.keyspace` does the same with v2.

A random word precedes each stored value, so that a client whose answer was lost recognizes its own write. Each value of
a queue is a key of its own.

A key's *version* is the revision of its last write, which etcd calls "MOD"; it is 0 for a missing key.
"""

from __future__ import annotations

import secrets
import threading
from collections.abc import Callable, Mapping, Sequence
from time import monotonic
from typing import NamedTuple, Protocol
from urllib.parse import quote, unquote

from rdzv_core.kit.forks import PerProcess

from .gateway import Compare, Delete, Gateway, Put, Range, Refusal, Txn, TxnReply, WatchEnded, prefix_end
from .listening import Watcher

WORD_BYTES = 8
"""Bytes of the random word before a value."""

_MOST_STEPS = 100  # per transaction; by default etcd allows 128
_MOST_BYTES = 1_400_000  # per transaction; by default etcd allows 1.5 MiB
# The key of a value in a queue is <queue's name>!<random word>. The "!" sorts before all characters of names.
_QUEUED = b"!"
_LONGEST_WAIT = 5.0  # seconds; then the caller reads again, since a watch does not notice that etcd has fallen silent
_PAUSE = 0.05  # seconds after a watch has ended; any short pause avoids a busy loop
_RENEWALS_PER_LEASE = 10  # a lease is renewed once a tenth of it has passed


class Overtaken(Exception):
    """A swap may have been applied, but another client has written since."""


class QueueHead(NamedTuple):
    """A queue's length, and its oldest value if it has one."""

    length: int
    read_revision: int
    name: str = ""
    """The key of the oldest value in etcd."""
    value: bytes = b""


class Keyspace(Protocol):
    """What an ``EtcdStore`` needs from etcd. Thread-safe."""

    @property
    def where(self) -> str:
        """Where the keys are, for errors."""

    def read(self, key: str) -> tuple[bytes | None, int, int]:
        """Return a key's value, its version, and etcd's revision at this read, for :meth:`wait`.

        A missing key has None and the version 0.
        """

    def write(self, pairs: Mapping[str, bytes]) -> None:
        """Write keys, whether they exist or not."""

    def swap(self, key: str, value: bytes, version: int) -> bool:
        """Write if the key still has this version.

        Raises:
            Overtaken: The outcome is unknown.
        """

    def delete(self, key: str) -> bool:
        """Delete a key. Return whether it existed."""

    def names(self) -> list[str]:
        """Return the names of all keys."""

    def wait(self, key: str, read_revision: int, timeout: float, *, queue: bool = False) -> None:
        """Wait until the key or queue changes after ``read_revision``, for at most ``timeout`` seconds.

        May return early.
        """

    def push(self, queue: str, value: bytes) -> None:
        """Append a value to a queue, at most once."""

    def head(self, queue: str) -> QueueHead:
        """Read the oldest value of a queue."""

    def take(self, head: QueueHead) -> bool:
        """Remove a value from its queue. False if another client was faster."""

    def close(self) -> None:
        """Close the connections and wake waiting threads."""


class GatewayKeyspace:
    """Keys under ``prefix``, with the v3 API. They expire ``seconds`` after the last write of this object."""

    def __init__(self, gateway: Gateway, prefix: bytes, seconds: int) -> None:
        self._gateway = gateway
        self._watcher = Watcher(gateway)  # opens watches, and notices if they do not work
        self._prefix = prefix
        self._seconds = seconds
        self._lock = PerProcess(threading.Lock)
        self._lease = 0  # the id of the lease for our writes; 0 for none
        self._renewed_at = 0.0  # when the lease was granted or last renewed

    @property
    def where(self) -> str:
        """Where the keys are, for errors."""
        return f"'{self._prefix.decode()}' at etcd {self._gateway.cluster}"

    def _key(self, key: str) -> bytes:
        return self._prefix + quote(key, safe="/:").encode()

    def _ensure_lease(self) -> int:
        """Return the lease for a write. Renew it if that is due, or get a new one if it has expired."""
        with self._lock.get():
            now = monotonic()
            is_renewal_due = now - self._renewed_at > self._seconds / _RENEWALS_PER_LEASE
            has_lease = self._lease != 0
            if has_lease and not is_renewal_due:
                return self._lease

            is_renewed = has_lease and self._gateway.keep_alive("keep a store", self._lease)
            if not is_renewed:
                self._lease = self._gateway.grant("keep a store", self._seconds)
            self._renewed_at = now
            return self._lease

    def read(self, key: str) -> tuple[bytes | None, int, int]:
        """See :class:`Keyspace`."""
        found, revision = self._gateway.range("read a key", Range(self._key(key)))
        held = found.only
        if held is None:
            return None, 0, revision
        return held.value[WORD_BYTES:], held.mod_revision, revision

    def write(self, pairs: Mapping[str, bytes]) -> None:
        """See :class:`Keyspace`."""
        self._put([(self._key(key), secrets.token_bytes(WORD_BYTES) + value) for key, value in pairs.items()])

    def _put(self, items: Sequence[tuple[bytes, bytes]]) -> None:
        """Write in one transaction, or in halves if that is too large for this etcd."""
        can_split = len(items) > 1
        if can_split and _exceeds_default_limits(items):
            self._put_in_halves(items)
            return

        def put_all(lease: int) -> Txn:
            return Txn([], then=[Put(key, value, lease) for key, value in items])

        try:
            self._with_lease("set a key", put_all)
            return
        except Refusal as refusal:
            can_splitting_help = can_split and refusal.is_too_large
            if not can_splitting_help:
                raise
        self._put_in_halves(items)  # the limits of this etcd are lower than the defaults

    def _put_in_halves(self, items: Sequence[tuple[bytes, bytes]]) -> None:
        middle = len(items) // 2
        self._put(items[:middle])
        self._put(items[middle:])

    def swap(self, key: str, value: bytes, version: int) -> bool:
        """Write if the key still has this version. Raise ``Overtaken`` if the outcome is unknown."""
        name = self._key(key)
        word = secrets.token_bytes(WORD_BYTES)

        def write_or_read(lease: int) -> Txn:
            is_unchanged = Compare(name, "MOD", "EQUAL", version)
            return Txn([is_unchanged], then=[Put(name, word + value, lease)], otherwise=[Range(name)])

        reply = self._with_lease("change a key", write_or_read)
        if reply.succeeded:
            return True
        current = reply.range(0).only  # the key as `otherwise` has read it; None if it is missing
        if not reply.maybe_applied:  # no earlier try of this request can have been applied
            return False

        # An answer was lost, and the request was sent again. Find out whether the first try was applied.
        if current is None:  # the key was deleted, perhaps after our write
            raise Overtaken
        if current.mod_revision == version:  # nothing was written
            return False
        if current.value[:WORD_BYTES] == word:  # the key holds our write
            return True
        raise Overtaken  # the key holds another client's write, which may have replaced ours

    def _with_lease(self, what: str, make_txn: Callable[[int], Txn], *, repeatable: bool = True) -> TxnReply:
        """Run a transaction that needs the lease, and once more with a new lease if that has expired."""
        try:
            return self._gateway.txn(what, make_txn(self._ensure_lease()), repeatable=repeatable)
        except Refusal as refusal:
            if not refusal.lease_not_found:
                raise

        with self._lock.get():
            self._lease = 0
        return self._gateway.txn(what, make_txn(self._ensure_lease()), repeatable=repeatable)

    def delete(self, key: str) -> bool:
        """See :class:`Keyspace`."""
        reply = self._gateway.txn("delete a key", Txn([], then=[Delete(self._key(key))]))
        deleted_count = reply.replies[0]
        return bool(deleted_count) or reply.maybe_applied  # a try whose answer was lost may have deleted it

    def names(self) -> list[str]:
        """See :class:`Keyspace`."""
        everything = Range.under(self._prefix, keys_only=True)
        found, _ = self._gateway.range("list keys", everything)
        names = (kv.key.removeprefix(self._prefix) for kv in found.kvs)
        return [unquote(name.decode()) for name in names if _QUEUED not in name]

    def push(self, queue: str, value: bytes) -> None:
        """See :class:`Keyspace`."""
        name = self._key(queue) + _QUEUED + secrets.token_hex(WORD_BYTES).encode()

        def put(lease: int) -> Txn:
            return Txn([], then=[Put(name, value, lease)])

        self._with_lease("push to a queue", put, repeatable=False)

    def head(self, queue: str) -> QueueHead:
        """See :class:`Keyspace`."""
        first = self._key(queue) + _QUEUED
        found, revision = self._gateway.range("read a queue", Range.under(first, limit=1, oldest_first=True))
        if found.only is None:
            return QueueHead(length=0, read_revision=revision)
        return QueueHead(
            length=found.count, read_revision=revision, name=found.only.key.decode(), value=found.only.value
        )

    def take(self, head: QueueHead) -> bool:
        """See :class:`Keyspace`."""
        reply = self._gateway.txn("pop from a queue", Txn([], then=[Delete(head.name.encode())]), repeatable=False)
        deleted_count = reply.replies[0]
        return bool(deleted_count)

    def wait(self, key: str, read_revision: int, timeout: float, *, queue: bool = False) -> None:
        """See :class:`Keyspace`. A wait for a key also ends when the queue of that name changes."""
        # The keys of a queue's values follow directly after the key of the same name, so one range covers both.
        name = self._key(key)
        queue_prefix = name + _QUEUED
        first_key = queue_prefix if queue else name
        key_range = (first_key, prefix_end(queue_prefix))
        watch = self._watcher.open("wait for a key", key_range, revision=read_revision + 1)
        if watch is None:  # watches do not work, so the caller polls
            self._watcher.pause(timeout)
            return

        try:
            watch.next(min(timeout, _LONGEST_WAIT))  # sleeps until a change; the caller reads what has changed
        except WatchEnded:
            # The caller reads again, and that read raises if etcd is down. The pause avoids a busy loop.
            self._gateway.pause(_PAUSE)
        finally:
            self._gateway.unwatch(watch)

    def close(self) -> None:
        """See :class:`Keyspace`."""
        self._gateway.close()


def _exceeds_default_limits(items: Sequence[tuple[bytes, bytes]]) -> bool:
    if len(items) > _MOST_STEPS:
        return True
    return sum(len(key) + len(value) for key, value in items) > _MOST_BYTES
