"""A torch ``Store`` on etcd, which wakes the clients that wait for a key.

It uses only operations that the v3 and the v2 API share (:class:`rdzv_etcd.keyspace.Keyspace`).
"""

from __future__ import annotations

import logging
import os
import re
import threading
from collections.abc import Callable, Mapping, Sequence
from datetime import timedelta
from functools import cached_property, partial
from time import monotonic
from typing import Any

from rdzv_core.errors import RendezvousConnectionError
from rdzv_core.kit.dialling import time_left
from rdzv_core.kit.server_store import QueueEmptyError, ServerStore, Value, addend, dist, key_list, value_bytes

from .gateway import EtcdError, Gateway
from .keys import RunKeys
from .keyspace import GatewayKeyspace, Keyspace, Overtaken
from .target import target_of

_NUMBER = re.compile(rb"\s*([+-]?\d+)")  # matches the beginning of a value, as torch's stores do: b" -12abc" is -12

DEFAULT_TIMEOUT = timedelta(seconds=300)
"""As torch's."""


class EtcdStore(ServerStore):
    """The keys under one prefix in etcd, as a ``torch.distributed.Store``. :meth:`connect` makes one from an endpoint.

    Each call outlasts an outage for up to its timeout. Only a write that may have been applied fails sooner.

    Args:
        etcd_client: A client of python-etcd for the v2 API, or a ``rdzv_etcd.gateway.Gateway`` for v3.
        etcd_store_prefix: The prefix of all keys.
        timeout: How long a call waits for keys, and for an etcd that is in trouble; 300 s if None.
        ttl: How long the keys stay after the last write of this store.
    """

    _network_errors = (EtcdError, RendezvousConnectionError)
    _logger = logging.getLogger("rdzv_core.etcd")

    def __init__(
        self,
        etcd_client: Any,
        etcd_store_prefix: str,
        timeout: timedelta | float | None = None,
        *,
        ttl: timedelta | float = timedelta(days=7),
    ) -> None:
        seconds = max(1, round(self._seconds(ttl)))  # etcd takes whole seconds
        if isinstance(etcd_client, Gateway):
            prefix = etcd_store_prefix.rstrip("/").encode() + b"/"
            keys: Keyspace = GatewayKeyspace(etcd_client, prefix, seconds)
        else:
            from .v2.keyspace import V2Keyspace

            keys = V2Keyspace(etcd_client, etcd_store_prefix, seconds)

        super().__init__(timeout or DEFAULT_TIMEOUT)
        self._keys = keys
        self._closed = threading.Event()
        self._given_client = etcd_client
        self._given_prefix = etcd_store_prefix

    @cached_property  # a subclass may assign it, as with torch
    def client(self) -> Any:
        """The client of python-etcd; with several members, that of the first. A store with the v3 API has none."""
        client = self._given_client
        if not isinstance(client, Gateway):
            return client[0] if isinstance(client, list) else client
        raise AttributeError(f"{self!r} has no 'client': it uses the v3 API, and python-etcd knows only v2.")

    @cached_property
    def prefix(self) -> str:
        """The prefix of all keys, with a slash at its end."""
        return self._given_prefix.rstrip("/") + "/"

    @classmethod
    def connect(
        cls,
        endpoint: str,
        run_id: str,
        *,
        timeout: timedelta | float = DEFAULT_TIMEOUT,
        ttl: timedelta | float = timedelta(days=7),
        options: Mapping[str, Any] | None = None,
    ) -> EtcdStore:
        """Create the store of a run, with the v3 API. ``forget()`` of the run's backend deletes it too.

        Args:
            endpoint: etcd, in any form that ``--rdzv-endpoint`` takes.
            run_id: The run.
            timeout: How long a call waits for keys, and for an etcd that is in trouble.
            ttl: How long the keys stay after the last write of this store.
            options: Options of the connection, such as ``ca_cert``.

        Raises:
            ValueError: Endpoint, run id or an option is invalid.
        """
        target = target_of(endpoint, options or {}, os.environ)
        prefix = RunKeys(run_id=run_id, prefix=target.key_prefix).store.decode()
        timeout = timeout or DEFAULT_TIMEOUT
        seconds = timeout.total_seconds() if isinstance(timeout, timedelta) else timeout
        return cls(Gateway(target.cluster, login_wait=seconds), prefix, timeout, ttl=ttl)

    def __repr__(self) -> str:
        return f"<EtcdStore {self._keys.where}>"

    # -- values

    def multi_set(self, keys: Sequence[str], values: Sequence[Value]) -> None:
        """Write several values. With v3, up to 100 with 1.4 MB in all are written atomically."""
        pairs = {key: value_bytes(value) for key, value in zip(key_list(keys), values, strict=True)}
        self._retry(lambda: self._keys.write(pairs), is_repeatable=True)

    def multi_get(self, keys: Sequence[str]) -> list[bytes]:
        """Read several values; wait for all of them up to the store's timeout."""
        names = key_list(keys)
        found = self._wait(names, self._seconds(timeout=None))  # None stands for the store's timeout
        return [found[key] for key in names]

    def add(self, key: str, amount: int) -> int:
        """Add to the number under ``key``, or to 0 if the key is missing. Return the sum."""
        increment = addend(amount)

        def sum_of(current: bytes | None) -> bytes:
            number = _NUMBER.match(b"0" if current is None else current)
            if number is None:
                raise dist.DistStoreError(
                    f"Cannot add to key {key!r} ({self!r}): it holds {current!r}, which is not a number."
                )
            return str(int(number[1]) + increment).encode()

        total = self._change(key, sum_of)
        assert total is not None  # sum_of() always returns a value
        return int(total)

    def append(self, key: str, value: Value) -> None:
        """Append ``value`` to the value of the key."""
        self._change(key, lambda current: (current or b"") + value_bytes(value))

    def _change(self, key: str, change: Callable[[bytes | None], bytes | None]) -> bytes | None:
        """Replace a key's value by ``change(value)``, atomically. Return the value after the call.

        ``change`` gets None for a missing key. If it returns None, nothing is written.
        """
        end = monotonic() + self.timeout.total_seconds()
        while True:
            current, version, _ = self._retry(lambda: self._keys.read(key), end - monotonic())
            value = change(current)
            if value is None:
                return current

            try:
                is_written = self._retry(partial(self._keys.swap, key, value, version), end - monotonic())
            except Overtaken:  # our write may have been applied, so another try might apply the change twice
                raise dist.DistNetworkError(
                    f"etcd did not answer a write of key {key!r}, and another client has written it since ({self!r}). "
                    "Our write may have been applied."
                ) from None
            if is_written:
                return value

            # Another client has written since our read, so start again if there is time.
            if monotonic() > end:
                raise dist.DistStoreError(
                    f"Reached the timeout while changing key {key!r} ({self!r}): other clients wrote it before each "
                    "try."
                )

    def compare_set(self, key: str, expected: Value, desired: Value) -> bytes:
        """Write ``desired`` if the key holds ``expected``, or if the key is missing and ``expected`` is empty.

        Returns:
            The value of the key after the call; ``expected`` if the key is missing.
        """
        expected_bytes = value_bytes(expected)
        desired_bytes = value_bytes(desired)

        def replace_if_expected(current: bytes | None) -> bytes | None:
            current_bytes = b"" if current is None else current
            return desired_bytes if current_bytes == expected_bytes else None

        result = self._change(key, replace_if_expected)
        return expected_bytes if result is None else result

    def delete_key(self, key: str) -> bool:
        """Delete a key. Return whether it existed."""
        return self._retry(lambda: self._keys.delete(key))

    def num_keys(self) -> int:
        """The number of keys in the store, under all prefixes."""
        return len(self.list_keys())

    def list_keys(self) -> list[str]:
        """The names of all keys."""
        return self._retry(self._keys.names)

    # -- waiting

    def check(self, keys: Sequence[str]) -> bool:
        """Whether all keys exist. A queue with values counts as a key."""
        return self._retry(lambda: all(self._exists(key) for key in key_list(keys)))

    def _exists(self, key: str) -> bool:
        value, _ = self._find(key, or_queue=True)
        return value is not None

    def _check_once(self, key: str) -> bool:
        """Like ``check``, but for a wait whose time is over: without a retry."""
        return self._asked(lambda: self._exists(key))

    def _find(self, key: str, *, or_queue: bool) -> tuple[bytes | None, int]:
        """Return a key's value, and the revision from which to wait for it.

        With ``or_queue``, a queue with values counts as a key with an empty value.
        """
        value, _, read_revision = self._keys.read(key)
        if value is None and or_queue and self._keys.head(key).length:
            return b"", read_revision  # the empty value stands for a queue
        return value, read_revision

    def wait(self, keys: Sequence[str], timeout: timedelta | float | None = None) -> None:
        """Wait until all keys exist.

        Raises:
            DistStoreError: A key is missing after ``timeout``, or after the store's timeout if None.
        """
        self._wait(key_list(keys), self._seconds(timeout), or_queue=True)

    def _wait(self, keys: Sequence[str], seconds: float, *, or_queue: bool = False) -> dict[str, bytes]:
        """Wait for one key after the other, and return their values. For ``or_queue``, see :meth:`_find`."""
        began = monotonic()
        end = began + seconds
        found: dict[str, bytes] = {}
        for key in keys:
            while key not in found:
                value, read_revision = self._retry(partial(self._find, key, or_queue=or_queue), end - monotonic())
                if value is not None:
                    found[key] = value
                elif monotonic() >= end:
                    # The error names all missing keys. This one is missing; the later ones have not been read yet.
                    not_found = [name for name in keys if name not in found]
                    missing = [name for name in not_found if name == key or not self._check_once(name)]
                    raise self._timed_out(missing, of=len(keys), seconds=monotonic() - began)
                else:
                    self._await_change(key, read_revision, end)
        return found

    def _await_change(self, key: str, read_revision: int, end: float, *, queue: bool = False) -> None:
        if self._closed.is_set():
            raise dist.DistNetworkError(f"{self!r} was closed.")
        self._retry(lambda: self._keys.wait(key, read_revision, time_left(end), queue=queue), end - monotonic())

    def _pause(self, seconds: float) -> bool:
        """Wait between two tries. Return False, at once, if the store is closed."""
        return not self._closed.wait(seconds)

    # -- queues

    def queue_push(self, key: str, value: Value) -> None:
        """Append a value to a queue."""
        self._retry(lambda: self._keys.push(key, value_bytes(value)))

    def queue_pop(self, key: str, block: bool = True) -> bytes:
        """Remove and return the oldest value of a queue. Wait for one up to the store's timeout.

        Raises:
            DistStoreError: The queue stayed empty.
            QueueEmptyError: The queue is empty, and ``block`` is False.
        """
        began = monotonic()
        end = began + self.timeout.total_seconds()
        while True:
            head = self._retry(partial(self._keys.head, key), end - monotonic())  # the length, and the oldest value
            is_empty = head.length == 0
            if not is_empty:
                is_ours = self._retry(partial(self._keys.take, head), end - monotonic())
                if is_ours:
                    return head.value
                # Another client has taken this value first. The next turn tries the next value, without a wait.
            elif not block:
                raise QueueEmptyError(f"The queue {key!r} is empty ({self!r}).")

            if monotonic() >= end:
                raise self._timed_out([key], of=1, seconds=monotonic() - began)
            if is_empty:
                self._await_change(key, head.read_revision, end, queue=True)

    def queue_len(self, key: str) -> int:
        """The number of values in a queue."""
        return self._retry(lambda: self._keys.head(key)).length

    # -- the rest

    def close(self) -> None:
        """Close the connections of this store and its clones, and wake waiting threads. The keys stay."""
        self._closed.set()
        self._keys.close()
