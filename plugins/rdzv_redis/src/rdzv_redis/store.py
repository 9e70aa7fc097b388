"""A torch ``Store`` on a Redis or Valkey server, which wakes the clients that wait for a key.

All keys of a store are fields of one hash, and all queues are fields of another. So each has one expiry.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Mapping, Sequence
from datetime import timedelta
from time import monotonic
from typing import Any

from rdzv_core.errors import RendezvousConnectionError
from rdzv_core.kit.server_store import ServerStore, Value, addend, dist, key_list, value_bytes

from .answers import data_in, data_or_none, names_in
from .connection import Target, target_of
from .keys import RunKeys
from .link import Link
from .subscription import Channels, Closed, Subscription

__all__ = ["RedisStore"]

_QueueEmptyError: type[Exception] = getattr(dist, "QueueEmptyError", dist.DistStoreError)  # torch 2.6 has none
_LONGEST_SILENCE = 5.0
"""Seconds until a waiting client looks again: a writer may lack the right to publish, or the server may be gone."""


class RedisStore(ServerStore):
    """The keys of one run on a Redis server, as a ``torch.distributed.Store``.

    Args:
        endpoint: The server, as in ``--rdzv-endpoint``; empty for ``RDZV_REDIS_URL``.
        run_id: The run.
        timeout: Of ``get``, ``wait`` and ``queue_pop``.
        ttl: How long the keys stay after the last use of the store.
        options: Options of the connection, such as ``ssl_ca_certs``.

    Raises:
        ValueError: Endpoint, run id or an option is invalid.
    """

    def __init__(
        self,
        endpoint: str,
        run_id: str,
        *,
        timeout: timedelta = timedelta(seconds=300),
        ttl: timedelta = timedelta(days=7),
        options: Mapping[str, Any] | None = None,
    ) -> None:
        target = target_of(endpoint, options or {}, os.environ)
        super().__init__(timeout)
        self._keys = RunKeys(run_id=run_id, prefix=target.prefix)
        self._link = Link(target, self._keys.store, listens_apart=True)
        self._channels = Channels(self._link)
        self._ttl_ms = max(1, round(ttl.total_seconds() * 1000))

    def __repr__(self) -> str:
        return f"<RedisStore of run {self._keys.run_id!r} at {self._link.target}>"

    # -- values

    def multi_set(self, keys: Sequence[str], values: Sequence[Value]) -> None:
        """Write several values at once."""
        pairs = [part for key, value in zip(keys, values, strict=True) for part in (key, value_bytes(value))]
        self._run("set a key", "store_set", pairs, repeatable=True)

    def multi_get(self, keys: Sequence[str]) -> list[bytes]:
        """Read several values; wait for all of them up to the store's timeout."""
        named = key_list(keys)
        end = monotonic() + self.timeout.total_seconds()
        values: list[bytes] = []

        def in_order(reply: Any) -> list[bytes | None]:
            return [data_or_none(value) for _, value in zip(named, reply, strict=True)]

        def missing() -> list[str]:
            values[:] = self._run("read keys", "store_read", named, repeatable=True, read=in_order)
            return [key for key, value in zip(named, values, strict=True) if value is None]

        if missing():
            self._listen(named, end, missing)  # not `wait`, which also accepts a queue of that name
        return values

    def add(self, key: str, amount: int) -> int:
        """Add to the number under ``key``, or to 0 if the key is missing. Return the sum."""
        return int(self._run("add to a key", "store_add", [key, addend(amount)]))

    def append(self, key: str, value: Value) -> None:
        """Append ``value`` to the value of the key."""
        self._run("append to a key", "store_append", [key, value_bytes(value)])

    def compare_set(self, key: str, expected: Value, desired: Value) -> bytes:
        """Write ``desired`` if the key holds ``expected``, or if the key is missing and ``expected`` is empty.

        Returns:
            The value of the key after the call; ``expected`` if the key is missing.
        """
        arguments = [key, value_bytes(expected), value_bytes(desired)]
        value: bytes = self._run("compare and set a key", "store_compare_set", arguments, read=data_in)
        return value

    def delete_key(self, key: str) -> bool:
        """Delete a key. Return whether it existed."""
        reply, attempt = self._asked(
            lambda: self._link.run(
                "delete a key", "store_delete", [self._keys.store], [key], writes=True, repeatable=False
            )
        )
        return bool(self._asked(lambda: attempt.understand(int, reply)))

    def num_keys(self) -> int:
        """The number of keys in the store, under all prefixes."""
        return int(self._asked(lambda: self._link.command("count keys", "HLEN", self._keys.store, read=int)))

    def list_keys(self) -> list[str]:
        """The names of all keys."""
        return list(self._asked(lambda: self._link.command("list keys", "HKEYS", self._keys.store, read=names_in)))

    # -- waiting

    def check(self, keys: Sequence[str]) -> bool:
        """Whether all keys exist."""
        return not self._missing(key_list(keys))

    def wait(self, keys: Sequence[str], timeout: timedelta | None = None) -> None:
        """Wait until all keys exist.

        Raises:
            DistStoreError: A key is missing after ``timeout``, or after the store's timeout if None.
        """
        named = key_list(keys)
        end = monotonic() + (self.timeout if timeout is None else timeout).total_seconds()
        if self._missing(named):
            self._listen(named, end, lambda: self._missing(named))

    def _missing(self, keys: list[str]) -> list[str]:
        if not keys:
            return []
        return list(self._run("look for keys", "store_missing", keys, repeatable=True, queues=True, read=names_in))

    def _listen(self, keys: Sequence[str], end: float, look: Callable[[], Sequence[str]]) -> None:
        """Wait until none of the keys is missing.

        Args:
            keys: The keys to wait for.
            end: The deadline, by the monotonic clock.
            look: Returns the missing keys. Called after each subscription, when messages have named all missing keys,
                after a silence, and once more at the deadline.
        """
        news = Subscription(self._channels, *(f"{self._keys.store}:{key}" for key in dict.fromkeys(keys)))
        unheard: set[str] = set()
        started = monotonic()
        try:
            while True:
                if self._asked(news.open) or not unheard:
                    unheard = set(look())
                    if not unheard:
                        return
                try:
                    message = news.next(min(end - monotonic(), _LONGEST_SILENCE), monotonic() - started)
                except RendezvousConnectionError:
                    continue  # `open` connects again, or raises the error
                if monotonic() < end:
                    unheard = set() if message is None else unheard - {message.decode("utf-8", "replace")}
                elif missing := look():
                    raise self._timed_out(missing, len(keys), monotonic() - started)
                else:
                    return
        except Closed:
            raise dist.DistNetworkError(f"The store was closed while it waited: {self!r}") from None
        finally:
            news.release()

    # -- queues

    def queue_push(self, key: str, value: Value) -> None:
        """Append a value to a queue."""
        self._run("push to a queue", "store_push", [key, value_bytes(value)], queues=True)

    def queue_pop(self, key: str, block: bool = True) -> bytes:
        """Remove and return the oldest value of a queue. Wait for one up to the store's timeout.

        Raises:
            DistStoreError: The queue stayed empty.
            QueueEmptyError: The queue is empty, and ``block`` is False.
        """
        end = monotonic() + self.timeout.total_seconds()
        taken: list[bytes] = []

        def pop() -> bytes | None:
            reply, attempt = self._link.run(
                "pop from a queue",
                "store_pop",
                [self._keys.queues],
                [self._ttl_ms, key],
                writes=True,
                repeatable=False,
            )
            return attempt.understand(data_or_none, reply)

        def take() -> list[str]:
            value = self._asked(pop)
            if value is not None:
                taken.append(value)
            return [] if taken else [key]

        if take():
            if not block:
                raise _QueueEmptyError(f"The queue {key!r} of run {self._keys.run_id!r} is empty.")
            self._listen([key], end, take)
        return taken[0]

    def queue_len(self, key: str) -> int:
        """The number of values in a queue."""
        fields = (f"first {key}", f"last {key}")
        command = ("HMGET", self._keys.queues, *fields)
        return int(self._asked(lambda: self._link.command("measure a queue", *command, read=_queue_length)))

    # -- the rest

    def close(self) -> None:
        """Close the connections of this store and its clones, and wake waiting threads. The keys stay."""
        self._link.close()

    @property
    def target(self) -> Target:
        """The server."""
        return self._link.target

    def _run(
        self,
        what: str,
        name: str,
        arguments: list[Any],
        *,
        repeatable: bool = False,
        queues: bool = False,
        read: Callable[[Any], Any] = int,
    ) -> Any:
        keys = [self._keys.store, self._keys.queues] if queues else [self._keys.store]

        def run() -> Any:
            every = [self._ttl_ms, *arguments]
            reply, attempt = self._link.run(what, name, keys, every, writes=True, repeatable=repeatable)
            return attempt.understand(read, reply)

        return self._asked(run)


def _queue_length(reply: Any) -> int:
    first, last = reply
    return 0 if last is None else int(last) - int(first) + 1
