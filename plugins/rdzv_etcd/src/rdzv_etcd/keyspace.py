"""The keys of an ``EtcdStore``, with the v3 API. :mod:`rdzv_etcd.v2.keyspace` does the same with v2.

A random word precedes each stored value, so that a client whose answer was lost recognizes its own write.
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

WORD = 8
"""Bytes of the random word before a value."""

_STEPS = 100  # per transaction; by default etcd allows 128
_BYTES = 1_400_000  # per transaction; by default etcd allows 1.5 MiB
_QUEUED = b"!"  # between a queue's name and the word of a value. It sorts before all characters of names.
_LONGEST_WAIT = 5.0  # seconds; only a read shows that a member has stopped answering
_RENEW = 10  # a lease is renewed once a tenth of it has passed


class Overtaken(Exception):
    """A swap may have been applied, but another client has written since."""


class QueueHead(NamedTuple):
    """A queue's length, and its oldest value if it has one."""

    length: int
    mark: int
    name: str = ""
    value: bytes = b""


class Keyspace(Protocol):
    """What an ``EtcdStore`` needs from etcd. Thread-safe."""

    @property
    def where(self) -> str:
        """Where the keys are, for errors."""

    def read(self, key: str) -> tuple[bytes | None, int, int]:
        """Return a key's value, its version, and a mark for :meth:`wait`; None and 0 for a missing key."""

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

    def wait(self, key: str, mark: int, timeout: float, *, queue: bool = False) -> None:
        """Wait until the key or queue changes after ``mark``, for at most ``timeout`` seconds. May return early."""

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
        self._watcher = Watcher(gateway)
        self._prefix = prefix
        self._seconds = seconds
        self._lock = PerProcess(threading.Lock)
        self._lease = 0
        self._renewed_at = 0.0

    @property
    def where(self) -> str:
        """Where the keys are, for errors."""
        return f"'{self._prefix.decode()}' at etcd {self._gateway.cluster}"

    def _key(self, key: str) -> bytes:
        return self._prefix + quote(key, safe="/:").encode()

    def _lease_now(self) -> int:
        with self._lock.get():
            now = monotonic()
            if not self._lease or now - self._renewed_at > self._seconds / _RENEW:
                if not self._lease or not self._gateway.keep_alive("keep a store", self._lease):
                    self._lease = self._gateway.grant("keep a store", self._seconds)
                self._renewed_at = now
            return self._lease

    def read(self, key: str) -> tuple[bytes | None, int, int]:
        """See :class:`Keyspace`."""
        found, revision = self._gateway.range("read a key", Range(self._key(key)))
        held = found.only
        if held is None:
            return None, 0, revision
        return held.value[WORD:], held.mod_revision, revision

    def write(self, pairs: Mapping[str, bytes]) -> None:
        """See :class:`Keyspace`."""
        self._put([(self._key(key), secrets.token_bytes(WORD) + value) for key, value in pairs.items()])

    def _put(self, items: Sequence[tuple[bytes, bytes]]) -> None:
        """Write in one transaction, or in halves if that is too large for this etcd."""
        is_single = len(items) <= 1
        if is_single or (len(items) <= _STEPS and sum(len(key) + len(value) for key, value in items) <= _BYTES):
            try:
                self._with_lease("set a key", lambda lease: Txn([], then=[Put(*item, lease) for item in items]))
            except Refusal as refusal:
                if is_single or not refusal.is_too_large:
                    raise
            else:
                return
        self._put(items[: len(items) // 2])
        self._put(items[len(items) // 2 :])

    def swap(self, key: str, value: bytes, version: int) -> bool:
        """See :class:`Keyspace`."""
        name, word = self._key(key), secrets.token_bytes(WORD)
        reply = self._with_lease(
            "change a key",
            lambda lease: Txn(
                [Compare(name, "MOD", "EQUAL", version)], then=[Put(name, word + value, lease)], otherwise=[Range(name)]
            ),
        )
        if reply.succeeded:
            return True
        held = reply.range(0).only
        if reply.unsure and (held is None or held.mod_revision != version):
            if held is not None and held.value[:WORD] == word:
                return True
            raise Overtaken
        return False

    def _with_lease(self, what: str, txn: Callable[[int], Txn], *, repeatable: bool = True) -> TxnReply:
        try:
            return self._gateway.txn(what, txn(self._lease_now()), repeatable=repeatable)
        except Refusal as refusal:
            if not refusal.lease_not_found:
                raise
        with self._lock.get():
            self._lease = 0
        return self._gateway.txn(what, txn(self._lease_now()), repeatable=repeatable)

    def delete(self, key: str) -> bool:
        """See :class:`Keyspace`."""
        reply = self._gateway.txn("delete a key", Txn([], then=[Delete(self._key(key))]))
        return bool(reply.replies[0]) or reply.unsure

    def names(self) -> list[str]:
        """See :class:`Keyspace`."""
        everything = Range.under(self._prefix, keys_only=True)
        found, _ = self._gateway.range("list keys", everything)
        names = (kv.key.removeprefix(self._prefix) for kv in found.kvs)
        return [unquote(name.decode()) for name in names if _QUEUED not in name]

    def push(self, queue: str, value: bytes) -> None:
        """See :class:`Keyspace`."""
        name = self._key(queue) + _QUEUED + secrets.token_hex(WORD).encode()
        self._with_lease("push to a queue", lambda lease: Txn([], then=[Put(name, value, lease)]), repeatable=False)

    def head(self, queue: str) -> QueueHead:
        """See :class:`Keyspace`."""
        first = self._key(queue) + _QUEUED
        found, revision = self._gateway.range("read a queue", Range.under(first, limit=1, oldest_first=True))
        if found.only is None:
            return QueueHead(0, revision)
        return QueueHead(found.count, revision, found.only.key.decode(), found.only.value)

    def take(self, head: QueueHead) -> bool:
        """See :class:`Keyspace`."""
        reply = self._gateway.txn("pop from a queue", Txn([], then=[Delete(head.name.encode())]), repeatable=False)
        return bool(reply.replies[0])

    def wait(self, key: str, mark: int, timeout: float, *, queue: bool = False) -> None:
        """See :class:`Keyspace`. A wait for a key also ends when the queue of that name changes."""
        name = self._key(key)
        keys = (name + _QUEUED if queue else name, prefix_end(name + _QUEUED))
        watch = self._watcher.open("wait for a key", keys, mark + 1)
        if watch is None:
            self._watcher.pause(timeout)
            return
        try:
            watch.next(min(timeout, _LONGEST_WAIT))
        except WatchEnded:
            self._gateway.pause(0.05)  # the caller reads again, and gets the error
        finally:
            self._gateway.unwatch(watch)

    def close(self) -> None:
        """See :class:`Keyspace`."""
        self._gateway.close()
