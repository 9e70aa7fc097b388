"""A model of a level-1 store: one value, calls that take time, and the faults of a cloud service."""

from __future__ import annotations

import math
import random
import time
from collections import Counter
from dataclasses import dataclass, field

from rdzv_core import RendezvousBackend, RendezvousConnectionError

JITTER = 0.2
"""Each way of a call takes up to this share more or less than its usual time."""


@dataclass(kw_only=True)
class Store:
    call_seconds: float
    write_gap: float = 0.0
    """The store refuses a write that follows the last one sooner."""
    is_throttle_a_lost_race: bool = False
    """The backend reports such a write as not written, instead of raising."""

    is_down: bool = False
    refuses_writes: bool = False
    lost_share: float = 0.0
    """This share of the writes gets no answer. Half of those are applied."""
    slowdown: float = 1.0

    counts: Counter = field(default_factory=Counter)
    """The calls, and the bytes of their requests and answers."""
    value: tuple[bytes, int] | None = None
    _written_at: float = -math.inf

    def travel(self) -> None:
        time.sleep(self.slowdown * self.call_seconds / 2 * random.uniform(1 - JITTER, 1 + JITTER))

    def read(self) -> tuple[bytes, int] | None:
        if self.is_down:
            raise ConnectionRefusedError("The store is down.")  # as a client library raises it
        self.counts.update(calls=1, bytes=len(self.value[0]) if self.value else 0)
        return self.value

    def write(self, state: bytes, token: int | None) -> tuple[bytes, int, bool] | None:
        if self.is_down or self.refuses_writes:
            raise RendezvousConnectionError("The store takes no writes.")
        self.counts.update(calls=1, bytes=len(state))
        if random.random() >= self.lost_share:
            return self._compare_and_set(state, token)

        if random.random() < 0.5:
            self._compare_and_set(state, token)
        raise RendezvousConnectionError("The answer was lost.", maybe_applied=True)

    def _compare_and_set(self, state: bytes, token: int | None) -> tuple[bytes, int, bool] | None:
        is_throttled = time.monotonic() < self._written_at + self.write_gap
        is_stale = token != (self.value[1] if self.value else None)
        if is_stale or (is_throttled and self.is_throttle_a_lost_race):
            self.counts.update(bytes=len(self.value[0]))
            return *self.value, False
        if is_throttled:
            raise RendezvousConnectionError("429: too many writes to one object.")

        self._written_at = time.monotonic()
        self.value = (state, random.getrandbits(64))
        return *self.value, True


class ModelBackend(RendezvousBackend):
    name = "model"

    def __init__(self, store: Store, *, declares: bool) -> None:
        self._store = store
        if declares:
            self.write_seconds = max(store.call_seconds, store.write_gap)

    def get_state(self):
        return self._call(self._store.read)

    def set_state(self, state, token=None):
        return self._call(self._store.write, state, token)

    def _call(self, method, *arguments):
        self._store.travel()
        try:
            return method(*arguments)
        finally:
            self._store.travel()
