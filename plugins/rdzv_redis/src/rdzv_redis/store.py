"""A torch ``Store`` on a Redis or Valkey server, which wakes the clients that wait for a key.

All keys of a store are fields of one hash, and all queues are fields of another. So each has one expiry.

A write of a value publishes its key on a channel of that key.
"""

from __future__ import annotations

import logging
import os
from collections.abc import Callable, Mapping, Sequence
from datetime import timedelta
from functools import partial
from time import monotonic
from typing import Any

from rdzv_core.kit.server_store import QueueEmptyError, ServerStore, Value, addend, dist, key_list, value_bytes

from .answers import data_in, data_of_script, names_in
from .keys import RunKeys
from .link import Link
from .stream import Word
from .subscription import Channels, Closed, Subscription
from .target import Server, Target, target_of

__all__ = ["RedisStore"]


_LONGEST_SILENCE = 5.0
"""Seconds until a waiting client looks again: a writer may lack the right to publish, or the server may be gone."""

_READING_SCRIPTS = ("store_read", "store_missing")
_REPEATABLE_WRITE = "store_set"
"""A second run of any other write may have another effect, or another result."""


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
        pairs: list[Word] = []
        for key, value in zip(key_list(keys), values, strict=True):
            pairs += [key, value_bytes(value)]
        self._write("set a key", "store_set", pairs, int)

    def multi_get(self, keys: Sequence[str]) -> list[bytes]:
        """Read several values; wait for all of them up to the store's timeout."""
        names = key_list(keys)
        values: list[Any] = []

        def parse_values(reply: Any) -> list[bytes | None]:
            # zip() checks the number of values. The script sends 0 for a missing key, which becomes None.
            return [data_of_script(value) for _, value in zip(names, reply, strict=True)]

        def read_and_find_missing() -> list[str]:
            nonlocal values
            values = self._run("read keys", "store_read", names, parse_values)
            return [key for key, value in zip(names, values, strict=True) if value is None]

        # The public `wait` would not do here: it also returns if there is only a queue with that name.
        self._wait(names, read_and_find_missing)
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
        names = key_list(keys)
        self._wait(names, partial(self._missing, names), timeout)

    def _missing(self, keys: list[str]) -> list[str]:
        return self._run("look for keys", "store_missing", keys, names_in) if keys else []

    def _wait(
        self, keys: list[str], find_missing: Callable[[], list[str]], timeout: timedelta | float | None = None
    ) -> None:
        """Wait until ``find_missing`` returns no key. Call it only when its answer may have changed."""
        channels = [f"{self._keys.store}:{key}" for key in dict.fromkeys(keys)]  # a key may be given twice
        subscription = Subscription(self._channels, *channels)
        began = monotonic()
        seconds = self._seconds(timeout)

        def wait_for_all() -> None:
            while missing := find_missing():
                if monotonic() - began >= seconds:
                    raise self._timed_out(missing, of=len(keys), seconds=monotonic() - began)
                self._await_messages(subscription, missing, began, seconds)

        try:
            self._retry(wait_for_all, seconds)
        except Closed:
            raise dist.DistNetworkError(f"The store was closed while it waited: {self!r}") from None
        finally:
            subscription.release()

    def _await_messages(self, subscription: Subscription, missing: list[str], began: float, seconds: float) -> None:
        """Return when messages have named all missing keys or may have been lost, or when the time is up."""
        awaited = {key.encode() for key in missing}
        while awaited:
            waited = monotonic() - began
            if waited >= seconds:
                break

            may_have_missed = subscription.open()  # subscribes, unless it is subscribed already
            if may_have_missed:
                break

            longest_wait = min(seconds - waited, _LONGEST_SILENCE)
            written_keys = subscription.next(longest_wait, waited=waited)
            if not written_keys:  # no message for a while: let the caller ask the server
                break
            awaited.difference_update(written_keys)

        # If this client gets no messages and must poll, the loop has ended at once. For such a client, next() sleeps
        # until the next poll.
        if self._channels.polls:
            subscription.next(began + seconds - monotonic(), waited=monotonic() - began)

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
        names = key_list([key])
        popped: list[bytes] = []  # gets the value, since `_wait` wants its callback to return the missing keys

        def pop_or_report_missing() -> list[str]:
            # Pop only if the queue has a value. If an answer is lost, a read can be retried, but a pop cannot.
            has_values = self._length(names[0]) != 0
            if has_values:
                value = self._run("pop from a queue", "store_pop", names, data_of_script)
                if value is not None:  # None: another client has emptied the queue since the read
                    popped.append(value)
                    return []

            if not block:
                raise QueueEmptyError(f"The queue {key!r} of run {self._keys.run_id!r} is empty.")
            return names

        self._wait(names, pop_or_report_missing)
        return popped[0]

    def queue_len(self, key: str) -> int:
        """The number of values in a queue."""
        (name,) = key_list([key])
        return self._retry(partial(self._length, name))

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

    def _write[T](self, what: str, script: str, arguments: list[Any], read: Callable[[Any], T]) -> T:
        """Run a script that writes, with retries until the store's timeout. Its first argument is a key."""
        key_list(arguments[:1])  # raises if the key has the wrong type
        run = partial(self._run, what, script, arguments, read)
        return self._retry(run, is_repeatable=script == _REPEATABLE_WRITE)

    def _run[T](self, what: str, script: str, arguments: list[Any], read: Callable[[Any], T]) -> T:
        """Run a script of the store. Return what ``read`` makes of its reply."""
        if script != "store_delete":  # all other scripts renew the store's expiry, and take the TTL first
            arguments = [self._ttl_ms, *arguments]

        run = partial(self._link.run, what, script, self._redis_keys_of(script), arguments, read=read)
        if script in _READING_SCRIPTS:
            answer, _ = run(writes=False)
        else:
            answer, _ = run(writes=True, repeatable=script == _REPEATABLE_WRITE, replicas=self.target.wait_replicas)
        return answer

    def _redis_keys_of(self, script: str) -> list[str]:
        match script:
            case "store_missing" | "store_push":
                return [self._keys.store, self._keys.queues]
            case "store_pop":
                return [self._keys.queues]
            case _:
                return [self._keys.store]

    def _pause(self, seconds: float) -> bool:
        self._link.pause(seconds)
        return not self._link.closed


def _queue_length(reply: Any) -> int:
    first, last = reply
    return 0 if last is None else int(last) - int(first) + 1
