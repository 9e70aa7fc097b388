"""The keys of an ``EtcdStore``, with the v2 API.

A random word precedes each stored value, so that a client whose answer was lost recognizes its own write. A key's
version is the index of its last write, and a read revision is the index at a read. A queue is a directory.
"""

from __future__ import annotations

import secrets
from base64 import b64decode, b64encode
from collections.abc import Mapping
from time import sleep
from typing import Any

from rdzv_core.errors import RendezvousConnectionError

from ..keyspace import WORD_BYTES, Overtaken, QueueHead
from .access import Access, checked, index_in
from .keys import encode, name_in
from .refusals import Refused

_LONGEST_WAIT = 3.0  # seconds; then the caller reads again, since a watch does not notice that its member is cut off
_PAUSE = 0.05


class V2Keyspace:
    """Keys in the directory ``prefix``, with the v2 API. Each expires ``seconds`` after its last write.

    Args:
        client: A python-etcd client, or a list with one per member of a cluster.
        prefix: The directory.
        seconds: How long a key stays.
    """

    def __init__(self, client: Any, prefix: str, seconds: int) -> None:
        self._access = Access(client)
        self._prefix = "/" + prefix.strip("/")
        self._seconds = seconds

    @property
    def where(self) -> str:
        """Where the keys are, for errors."""
        return f"'{self._prefix}' at etcd {self._access.where}"

    def _key(self, key: str) -> str:
        return f"{self._prefix}/{encode(key)}"

    def _queue(self, queue: str) -> str:
        return f"{self._prefix}/_queues/{encode(queue)}"  # the underscore hides it from listings

    def read(self, key: str) -> tuple[bytes | None, int, int]:
        """Return a key's value, its version, and etcd's index at this read, for :meth:`wait`.

        A missing key has None and the version 0.
        """
        import etcd

        def read(client: Any) -> tuple[bytes | None, int, int]:
            try:
                found = client.read(self._key(key), quorum=True)
            except etcd.EtcdKeyNotFound as absent:
                return None, 0, index_in(absent)
            value = b64decode(found.value or "")[WORD_BYTES:]
            return value, found.modifiedIndex, found.etcd_index

        return self._access.call("read a key", read)

    def write(self, pairs: Mapping[str, bytes]) -> None:
        """See :class:`rdzv_etcd.keyspace.Keyspace`."""
        for key, value in pairs.items():
            text = b64encode(secrets.token_bytes(WORD_BYTES) + value).decode()
            self._access.write("set a key", self._key(key), text, self._seconds)

    def swap(self, key: str, value: bytes, version: int) -> bool:
        """Write if the key still has this version, or for version 0 if it is missing. Return whether it was written.

        Raises:
            Overtaken: The outcome is unknown.
        """
        text = b64encode(secrets.token_bytes(WORD_BYTES) + value).decode()
        condition: dict[str, Any] = {"prevIndex": version} if version else {"prevExist": False}
        try:
            self._access.write("change a key", self._key(key), text, self._seconds, **condition)
        except Refused as refused:
            current = self._access.read("change a key", self._key(key))
            if current is not None and current.value == text:
                return True  # our first try was applied and its answer lost, so only the retry was refused

            # With ``maybe_applied``, the answer to an earlier try was lost. If the key has changed too, that try may
            # have been applied before another client's write.
            has_changed = current is None or current.modifiedIndex != version
            if refused.maybe_applied and has_changed:
                raise Overtaken from refused
            return False
        return True

    def delete(self, key: str) -> bool:
        """See :class:`rdzv_etcd.keyspace.Keyspace`."""
        try:
            self._access.delete("delete a key", self._key(key))
        except Refused as refused:
            return refused.maybe_applied  # a try whose answer was lost may have deleted it
        return True

    def names(self) -> list[str]:
        """See :class:`rdzv_etcd.keyspace.Keyspace`."""
        return [name_in(leaf.key) for leaf in self._access.read_all("list keys", self._prefix)]

    def push(self, queue: str, value: bytes) -> None:
        """See :class:`rdzv_etcd.keyspace.Keyspace`."""

        def push(client: Any) -> None:
            client.write(self._queue(queue), b64encode(value).decode(), ttl=self._seconds, append=True)

        self._access.call("push to a queue", push, writes=True, repeatable=False)

    def head(self, queue: str) -> QueueHead:
        """Return a queue's length, its oldest value, and etcd's index at this read, for :meth:`wait`.

        The v2 API can only read all values for that.
        """
        import etcd

        def read(client: Any) -> QueueHead:
            try:
                found = checked(client.read(self._queue(queue), quorum=True))
            except etcd.EtcdKeyNotFound as absent:
                return QueueHead(length=0, read_revision=index_in(absent))

            values = [leaf for leaf in found.leaves if not leaf.dir]  # an empty directory is listed as its own leaf
            if not values:
                return QueueHead(length=0, read_revision=found.etcd_index)
            oldest = min(values, key=lambda leaf: leaf.createdIndex)
            value = b64decode(oldest.value or "")
            return QueueHead(length=len(values), read_revision=found.etcd_index, name=oldest.key, value=value)

        return self._access.call("read a queue", read)

    def take(self, head: QueueHead) -> bool:
        """See :class:`rdzv_etcd.keyspace.Keyspace`."""
        try:
            self._access.call(
                "pop from a queue", lambda client: client.delete(head.name), writes=True, repeatable=False
            )
        except Refused:  # another client was faster
            return False
        return True

    def wait(self, key: str, read_revision: int, timeout: float, *, queue: bool = False) -> None:
        """Wait until the key or queue changes after ``read_revision``.

        May return early: the caller reads again in any case.
        """
        import etcd

        name = self._queue(key) if queue else self._key(key)

        def wait(client: Any) -> None:
            try:
                client.read(
                    name, recursive=queue, wait=True, waitIndex=read_revision + 1, timeout=min(timeout, _LONGEST_WAIT)
                )
            except etcd.EtcdWatchTimedOut, etcd.EtcdEventIndexCleared:
                return  # nothing has changed in time, or etcd no longer has the events since the read

        try:
            self._access.call("wait for a key", wait, blocks=True)
        except RendezvousConnectionError:
            sleep(_PAUSE)  # avoids a busy loop; the caller's next read raises if etcd is still down

    def close(self) -> None:
        """Close the connections, unless the caller passed a client of its own."""
        self._access.close()
