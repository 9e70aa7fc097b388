"""The ``EtcdStore`` of one round of the deprecated backend.

All members must use the same store, so they count themselves in etcd. If a member is missing from the count, all stay
with rank 0's TCPStore.
"""

from __future__ import annotations

import secrets
import weakref
from contextlib import suppress
from datetime import timedelta
from typing import Any

from rdzv_core.api import RendezvousInfo
from rdzv_core.errors import RendezvousConnectionError
from rdzv_core.kit.server_store import dist

from .store import EtcdStore

_LONGEST_COUNT = timedelta(seconds=10)
_IF_MISSING = ""  # with this expected value, compare_set() writes only a missing key; it returns the key's value


class RoundStore(EtcdStore):
    """Stands in for the ``PrefixStore`` of a round, and has its timeout."""

    def __init__(self, clients: Any, prefix: str, replaced: Any) -> None:
        super().__init__(clients, prefix, replaced.timeout)
        # An EtcdStore is never freed, and rank 0 needs its port back.
        self._tcp_store = weakref.ref(replaced.underlying_store)

    @property
    def underlying_store(self) -> Any:
        """Rank 0's TCPStore; None after the round."""
        return self._tcp_store()


def agree_on_store(clients: Any, directory: str, info: RendezvousInfo) -> RoundStore | None:
    """Return a new store in etcd that all members share. Return None if a member does not ask for it in time.

    Args:
        clients: The backend's clients of etcd. Each ``EtcdStore`` sends its requests through them.
        directory: The path in etcd below which the new store lies.
        info: The round. ``info.store`` is rank 0's TCPStore.
    """
    try:
        # Each member proposes a random name for the new store in rank 0's TCPStore. All get the first proposal back.
        proposal = secrets.token_hex(8)
        name = info.store.compare_set("rdzv-etcd/store", _IF_MISSING, proposal).decode()
    except RuntimeError:  # rank 0 has gone
        return None

    # ``counter`` is a separate store in etcd, which serves only this agreement. Its key "members" counts the arrivals.
    # Its key "store" holds the decision, "etcd" or "tcp". The first write of that key decides for all.
    # The last member to arrive proposes "etcd".
    counter = EtcdStore(clients, f"{directory}/{name}-count", info.store.timeout)
    try:
        arrived = counter.add("members", 1)
        if arrived == info.world_size:
            counter.compare_set("store", _IF_MISSING, "etcd")
        with suppress(dist.DistStoreError):  # the wait has timed out
            # Stay well within the store's timeout, even if that is short. The half is only a margin.
            longest_wait = min(_LONGEST_COUNT, info.store.timeout / 2)
            counter.wait(["store"], longest_wait)
        # If there is a decision already, this call only reads it. Otherwise the wait has timed out, and "tcp" wins.
        decision = counter.compare_set("store", _IF_MISSING, "tcp")
    except (dist.DistNetworkError, dist.DistStoreError) as error:
        raise RendezvousConnectionError(str(error), backend="etcd") from error
    return RoundStore(clients, f"{directory}/{name}", info.store) if decision == b"etcd" else None
