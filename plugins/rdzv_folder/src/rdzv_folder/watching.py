"""Sees changes with few file operations: a shared folder wakes nobody."""

from __future__ import annotations

import math
import threading
import time
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass

from rdzv_core.kit.key_value import Stored

from .cells import CacheEntry
from .names import replaces, value_names_by_key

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
            quiet_for = now - self._changed_at
            seconds = max(SHORTEST_PAUSE, quiet_for / 4)
            self._woken.wait(min(seconds, LONGEST_PAUSE, until - now))


@dataclass(frozen=True, slots=True)
class _Known:
    """What a mirror remembers of one key."""

    seen: CacheEntry
    settled_value_names: frozenset[str]
    """The listed values whose fate was known when the head was read: each is current, or can never become so."""

    def is_up_to_date(self, listed_value_names: set[str], now: float, shortest_interval: float) -> bool:
        """Return whether the cache entry still holds, so that the key need not be read again.

        A writer stores a value before it makes it current, so a new name in ``listed_value_names`` may mean a change.
        ``shortest_interval`` limits how often the key is read.
        """
        seen = self.seen
        if seen.head.value_name not in listed_value_names:  # a writer has replaced it
            return False
        if not listed_value_names.issubset(self.settled_value_names):  # a value may have become current since
            return False

        # A listing does not show keep-alives. So read the head now and then, and before the key counts as expired.
        interval = max(shortest_interval, seen.head.ttl / LOOKS_PER_TTL)
        if now >= seen.at + interval:
            return False
        would_expire_now = seen.is_live and now >= seen.expires_at
        return not would_expire_now


class Mirror:
    """The values of one group.

    A writer stores a new value beside the cell before it renames the head. So one listing of the group shows which
    keys may have new content. A keep-alive adds no value.
    """

    def __init__(self) -> None:
        self._known: dict[str, _Known] = {}
        self.expires_at = math.inf
        """When the first of the values expires. The backend ends its pause then, to look again."""

    def refresh(
        self, names: Iterable[str], prefix: str, read: Callable[[Sequence[str]], Iterable[CacheEntry | None]]
    ) -> dict[str, Stored]:
        """Return the content and version of each live key that begins with ``prefix``, from a cache where possible.

        ``names`` is a new listing of the keys' folder. It has an entry for each key (its cell) and each stored value,
        so it shows which keys may have changed. ``read`` gets the keys that are due, and reads them.
        """
        listed = {name for name in names if name.startswith(prefix)}
        # A cell has the name of its key. A key whose cell is not listed does not exist, even if values of it are left.
        all_names_by_key = value_names_by_key(listed)
        names_by_key = {key: value_names for key, value_names in all_names_by_key.items() if key in listed}

        now = time.monotonic()
        shortest_interval = len(names_by_key) / LOOKS_PER_SECOND  # with many keys, each is read less often

        # Keep the cache entries that still hold, and read all other keys.
        known = {
            key: old
            for key, old in self._known.items()
            if key in names_by_key and old.is_up_to_date(names_by_key[key], now, shortest_interval)
        }

        due = [key for key in names_by_key if key not in known]
        for key, seen in zip(due, read(due), strict=True):
            if seen is not None:
                # A value that was stored to replace the present head may still become current. All others are settled.
                settled_value_names = frozenset(
                    value_name for value_name in names_by_key[key] if not replaces(value_name, seen.head.version)
                )
                known[key] = _Known(seen, settled_value_names)
        self._known = known  # replaced as a whole, so threads need no lock

        live = {key: entry.seen for key, entry in known.items() if entry.seen.is_live}
        self.expires_at = min((seen.expires_at for seen in live.values()), default=math.inf)
        return {key: (seen.content, seen.head.version) for key, seen in live.items()}
