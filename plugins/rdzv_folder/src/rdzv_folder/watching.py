"""Sees changes with few file operations: a shared folder wakes nobody."""

from __future__ import annotations

import math
import threading
import time
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass

from rdzv_core.kit.key_value import Stored

from .cells import Sighting
from .names import replaces, values_by_key

SHORTEST_PAUSE = 0.03
LONGEST_PAUSE = 0.6
"""Seconds between two listings: right after a change, and while a job trains."""

LOOKS_PER_TTL = 15
"""How often a key is checked for keep-alives. Its expiry is late by up to the time between two looks."""

LOOKS_PER_SECOND = 50
"""The limit for all keys together. A key that is about to expire is always checked."""


class Pace:
    """Pauses between listings. They are short after a change, because the next step of a round follows soon."""

    def __init__(self) -> None:
        self._woken = threading.Condition()
        self._changed_at = -math.inf

    def hurry(self) -> None:
        """End all pauses, and begin with short ones."""
        with self._woken:
            self._changed_at = time.monotonic()
            self._woken.notify_all()

    def pause(self, until: float) -> None:
        """Wait for a quarter of the time since the last change, but not beyond ``until``."""
        with self._woken:
            now = time.monotonic()
            self._woken.wait(min(max(SHORTEST_PAUSE, (now - self._changed_at) / 4), LONGEST_PAUSE, until - now))


@dataclass(frozen=True, slots=True)
class _Known:
    seen: Sighting
    decided: frozenset[str]
    """The values that were listed before the head was read, and can no longer replace it."""


class Mirror:
    """The values of one group.

    A writer stores a new value beside the cell before it renames the head. So one listing of the group shows which
    keys may have new content. A keep-alive adds no value.
    """

    def __init__(self) -> None:
        self._known: dict[str, _Known] = {}
        self.expires_at = math.inf
        """When the first of the values expires."""

    def refresh(
        self, names: Iterable[str], prefix: str, read: Callable[[Sequence[str]], Iterable[Sighting | None]]
    ) -> dict[str, Stored]:
        """Take a listing of the group, read the keys that need it, and return those that begin with ``prefix``."""
        listed = {name for name in names if name.startswith(prefix)}
        values = {key: found for key, found in values_by_key(listed).items() if key in listed}
        now, shortest = time.monotonic(), len(values) / LOOKS_PER_SECOND
        known = {
            key: old
            for key, old in self._known.items()
            if key in values and old.seen.head.value in values[key] and values[key] <= old.decided
            if now < old.seen.at + max(shortest, old.seen.head.ttl / LOOKS_PER_TTL)
            if now < old.seen.expires_at or not old.seen.is_live
        }
        due = [key for key in values if key not in known]
        for key, seen in zip(due, read(due), strict=True):
            if seen:
                decided = (value for value in values[key] if not replaces(value, seen.head.version))
                known[key] = _Known(seen, frozenset(decided))
        self._known = known  # replaced as a whole, so threads need no lock
        live = {key: each.seen for key, each in known.items() if each.seen.is_live}
        self.expires_at = min((seen.expires_at for seen in live.values()), default=math.inf)
        return {key: (seen.content, seen.head.version) for key, seen in live.items()}
