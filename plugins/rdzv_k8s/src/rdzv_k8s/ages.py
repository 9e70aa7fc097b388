"""When an object was written, on this client's clock. The API server lets nothing expire, so each client judges."""

from __future__ import annotations

import threading
from collections import OrderedDict
from datetime import datetime
from math import inf

from .objects import Object

_MEMORY = 900.0
"""Seconds to remember an object that is not seen again."""


def least_age(found: Object, server_time: datetime, own_time: float) -> float:
    """Return how many seconds ago an object was written, at least: for a client that has not seen it happen.

    The server's clock tells. But several servers may have different clocks, so those of writer and reader must agree.
    """
    writes = [write.time.timestamp() for write in found.metadata.managed_fields if write.time]
    if not writes or found.spec.renew_time is None:
        return 0.0
    by_server = server_time.timestamp() - max(writes) - 1  # both are cut to whole seconds
    return max(0.0, min(by_server, own_time - found.spec.renew_time.timestamp()))


class Sightings:
    """Remembers since when each object has had its version."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._seen: OrderedDict[str, tuple[object, float, float]] = OrderedDict()
        """By name: the version, when it was written, and when it was last seen."""

    def written_at(self, name: str, version: object, age: float, now: float) -> float:
        """Note that this version is seen ``now``. Return the latest time at which it can have been written."""
        with self._lock:
            known, written, last_seen = self._seen.pop(name, (self, now, -inf))
            if known != version:
                written = max(now - age, last_seen)
            self._seen[name] = version, written, now
            while next(iter(self._seen.values()))[2] < now - _MEMORY:
                self._seen.popitem(last=False)
            return written
