"""When an object was written, on this client's clock. The API server lets nothing expire, so each client judges."""

from __future__ import annotations

import threading
from collections import OrderedDict
from datetime import datetime
from math import inf

from .objects import Object

_MEMORY = 900.0
"""Seconds to remember an object that is not seen again."""


type _Sighting = tuple[object, float, float]
"""An object's version, when that was written, and when it was last seen."""
_NEVER_SEEN: _Sighting = (object(), -inf, -inf)


def least_age(found: Object, server_time: datetime, own_time: float) -> float:
    """Return how many seconds ago an object was written, at least. This is for a client that did not see the write."""
    writes = [write.time.timestamp() for write in found.metadata.managed_fields if write.time]
    if not writes or found.spec.renew_time is None:
        return 0.0

    # The age can be measured by the clocks of the API servers, or by those of writer and reader. Any of them may be
    # wrong. Take the smaller age, so that a single wrong clock lets nothing expire early.
    by_servers = server_time.timestamp() - max(writes) - 1  # less 1 s, since both are cut to whole seconds
    by_clients = own_time - found.spec.renew_time.timestamp()
    return max(0.0, min(by_servers, by_clients))


class Sightings:
    """Remembers since when each object has had its version."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._seen: OrderedDict[str, _Sighting] = OrderedDict()
        """By name. The object that was seen last is at the end."""

    def written_at(self, name: str, version: object, age: float, now: float) -> float:
        """Note that this version is seen ``now``. Return the latest time at which it can have been written."""
        with self._lock:
            known_version, written, last_seen = self._seen.pop(name, _NEVER_SEEN)
            if known_version != version:
                written = max(now - age, last_seen)  # at ``last_seen``, the object still had the old version
            self._seen[name] = version, written, now
            self._forget_before(now - _MEMORY)
            return written

    def _forget_before(self, time: float) -> None:
        while True:
            _, _, last_seen = next(iter(self._seen.values()))
            if last_seen >= time:
                return
            self._seen.popitem(last=False)
