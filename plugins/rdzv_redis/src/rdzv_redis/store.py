"""A torch ``Store`` on a Redis or Valkey server, which wakes the clients that wait for a key.

All keys of a store are fields of one hash, and all queues are fields of another. So each has one expiry.
"""

from __future__ import annotations

import logging
import os
from collections.abc import Callable, Mapping, Sequence
from datetime import timedelta
from functools import partial
from time import monotonic
from typing import Any, TypeVar

from rdzv_core.kit.server_store import QueueEmptyError, ServerStore, Value, addend, dist, key_list, value_bytes

from .answers import data_in, data_of_script, names_in
from .connection import Server, Target, target_of
from .keys import RunKeys
from .link import Link
from .subscription import Channels, Closed, Subscription

__all__ = ["RedisStore"]

T = TypeVar("T")

_LONGEST_SILENCE = 5.0
"""Seconds until a waiting client looks again: a writer may lack the right to publish, or the server may be gone."""


class RedisStore(ServerStore):
    """The keys of one run on a Redis server, as a ``torch.distributed.Store``.

    Args:
        endpoint: The server, as in ``--rdzv-endpoint``, or a client of redis-py; empty for ``RDZV_REDIS_URL``.
        run_id: The run.
        timeout: How long a call waits for keys, and for a server that is in trouble. A number is seconds.
        ttl: How long the keys stay after the last use of the store.
        options: Options of the connection, such as ``ssl_ca_certs``.

    Raises:
        ValueError: Endpoint, run id or an option is invalid.
    """

    _logger = logging.getLogger("rdzv_core.redis")

    def __init__(
        self,
        endpoint: Server,
        run_id: str,
        *,
        timeout: timedelta | float = timedelta(seconds=300),
        ttl: timedelta | float = timedelta(days=7),
        options: Mapping[str, Any] | None = None,
    ) -> None:
        target = target_of(endpoint, options or {}, os.environ)
        super().__init__(timeout)
        self._keys = RunKeys(run_id=run_id, prefix=target.prefix)
        self._link = Link(target, self._keys.store, listens_apart=True)
        self._channels = Channels(self._link)
        self._ttl_ms = max(1, round(self._seconds(ttl) * 1000))

    def __repr__(self) -> str:
        return f"<RedisStore of run {self._keys.run_id!r} at {self._link.target}>"

    # -- values

    def multi_set(self, keys: Sequence[str], values: Sequence[Value]) -> None:
        """Write several values at once."""
        pairs = [part for key, value in zip(key_list(keys), values, strict=True) for part in (key, value_bytes(value))]
        self._write("set a key", "store_set", pairs, int)

    def multi_get(self, keys: Sequence[str]) -> list[bytes]:
        """Read several values; wait for all of them up to the store's timeout."""
        named = key_list(keys)
        values: list[Any] = []

        def in_order(reply: Any) -> list[bytes | None]:
            return [data_of_script(value) for _, value in zip(named, reply, strict=True)]

        def missing() -> list[str]:
            values[:] = self._run("read keys", "store_read", named, in_order)
            return [key for key, value in zip(named, values, strict=True) if value is None]

        self._wait(named, missing)  # not `wait`, which also accepts a queue of that name
        return values

    def add(self, key: str, amount: int) -> int:
        """Add to the number under ``key``, or to 0 if the key is missing. Return the sum."""
        return self._write("add to a key", "store_add", [key, addend(amount)], int)

    def append(self, key: str, value: Value) -> None:
        """Append ``value`` to the value of the key."""
        self._write("append to a key", "store_append", [key, value_bytes(value)], int)

    def compare_set(self, key: str, expected: Value, desired: Value) -> bytes:
        """Write ``desired`` if the key holds ``expected``, or if the key is missing and ``expected`` is empty.

        Returns:
            The value of the key after the call; ``expected`` if the key is missing.
        """
        arguments = [key, value_bytes(expected), value_bytes(desired)]
        return self._write("compare and set a key", "store_compare_set", arguments, data_in)

    def delete_key(self, key: str) -> bool:
        """Delete a key. Return whether it existed."""
        return bool(self._write("delete a key", "store_delete", [key], int))

    def num_keys(self) -> int:
        """The number of keys in the store, under all prefixes."""
        return self._retry(lambda: self._link.command("count keys", "HLEN", self._keys.store, read=int))

    def list_keys(self) -> list[str]:
        """The names of all keys."""
        return self._retry(lambda: self._link.command("list keys", "HKEYS", self._keys.store, read=names_in))

    # -- waiting

    def check(self, keys: Sequence[str]) -> bool:
        """Whether all keys exist."""
        return not self._retry(partial(self._missing, key_list(keys)))

    def wait(self, keys: Sequence[str], timeout: timedelta | float | None = None) -> None:
        """Wait until all keys exist.

        Raises:
            DistStoreError: A key is missing after ``timeout``, or after the store's timeout if None.
        """
        named = key_list(keys)
        self._wait(named, partial(self._missing, named), timeout)

    def _missing(self, keys: list[str]) -> list[str]:
        return self._run("look for keys", "store_missing", keys, names_in) if keys else []

    def _wait(self, keys: list[str], look: Callable[[], list[str]], timeout: timedelta | float | None = None) -> None:
        """Wait until ``look`` finds no key missing. Look when messages have named them all, or may have been lost."""
        news = Subscription(self._channels, *(f"{self._keys.store}:{key}" for key in dict.fromkeys(keys)))
        began, seconds = monotonic(), self._seconds(timeout)

        def listen() -> None:
            while missing := look():
                if monotonic() - began >= seconds:
                    raise self._timed_out(missing, len(keys), monotonic() - began)
                unheard = {key.encode() for key in missing}
                while unheard and (waited := monotonic() - began) < seconds and not news.open():
                    heard = news.next(min(seconds - waited, _LONGEST_SILENCE), waited)
                    unheard = unheard.difference(heard) if heard else set()
                if self._channels.polls:
                    news.next(began + seconds - monotonic(), monotonic() - began)

        try:
            self._retry(listen, seconds)
        except Closed:
            raise dist.DistNetworkError(f"The store was closed while it waited: {self!r}") from None
        finally:
            news.release()

    # -- queues

    def queue_push(self, key: str, value: Value) -> None:
        """Append a value to a queue."""
        self._write("push to a queue", "store_push", [key, value_bytes(value)], int)

    def queue_pop(self, key: str, block: bool = True) -> bytes:
        """Remove and return the oldest value of a queue. Wait for one up to the store's timeout.

        Raises:
            DistStoreError: The queue stayed empty.
            QueueEmptyError: The queue is empty, and ``block`` is False.
        """
        named, taken = key_list([key]), list[bytes]()

        def take() -> list[str]:
            # Read first: a pop whose answer is lost cannot be retried.
            value = self._run("pop from a queue", "store_pop", named, data_of_script) if self._length(*named) else None
            if value is not None:
                taken.append(value)
            elif not block:
                raise QueueEmptyError(f"The queue {key!r} of run {self._keys.run_id!r} is empty.")
            return [] if taken else named

        self._wait(named, take)
        return taken[0]

    def queue_len(self, key: str) -> int:
        """The number of values in a queue."""
        return self._retry(partial(self._length, *key_list([key])))

    def _length(self, key: str) -> int:
        command = ("HMGET", self._keys.queues, f"first {key}", f"last {key}")
        return self._link.command("measure a queue", *command, read=_queue_length)

    # -- the rest

    def close(self) -> None:
        """Close the connections of this store and its clones, and wake waiting threads. The keys stay."""
        self._link.close()

    @property
    def target(self) -> Target:
        """The server."""
        return self._link.target

    def _run(self, what: str, name: str, arguments: list[Any], read: Callable[[Any], T]) -> T:
        both, writes = [self._keys.store, self._keys.queues], name not in ("store_read", "store_missing")
        keys = {"store_missing": both, "store_push": both, "store_pop": both[1:]}.get(name, both[:1])
        words = arguments if name == "store_delete" else [self._ttl_ms, *arguments]
        run = partial(self._link.run, what, name, keys, words, read=read, writes=writes)
        return (run(repeatable=name == "store_set", replicas=self.target.wait_replicas) if writes else run())[0]

    def _write(self, what: str, name: str, arguments: list[Any], read: Callable[[Any], T]) -> T:
        key_list(arguments[:1])  # checks its type
        return self._retry(partial(self._run, what, name, arguments, read), is_repeatable=name == "store_set")

    def _pause(self, seconds: float) -> bool:
        self._link.pause(seconds)
        return not self._link.closed


def _queue_length(reply: Any) -> int:
    first, last = reply
    return 0 if last is None else int(last) - int(first) + 1
