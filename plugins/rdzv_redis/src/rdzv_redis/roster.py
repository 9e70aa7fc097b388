"""Reads the roster of a run, and waits for its changes."""

from __future__ import annotations

from collections.abc import Hashable
from functools import partial
from time import monotonic
from typing import Any

from rdzv_core.backend import Roster, RosterEntry

from .answers import data_in, names_in
from .keys import RunKeys
from .subscription import Channels, Closed, Subscription

__all__ = ["RosterReader"]

_EXPIRY_MARGIN = 0.005  # the server counts whole milliseconds
_STORM = 8
"""So many changes between two reads are a storm of joins. A message for each would cost more than it helps, so the
client unsubscribes until a read finds nothing new."""


class RosterReader:
    """Any thread may read; one at a time may wait."""

    def __init__(self, channels: Channels, keys: RunKeys) -> None:
        self._link = channels.link
        self._keys = keys
        self._news = Subscription(channels, keys.live)
        self._is_storm = False

    def read(self, seen: Hashable | None, timeout: float) -> Roster | None:
        """See :meth:`rdzv_core.backend.CoordinationBackend.roster`."""
        if seen is None or timeout <= 0:
            return self._read_roster(seen)[0]
        try:
            return self._wait(seen, timeout)
        except Closed:
            return None

    def _wait(self, seen: Hashable, timeout: float) -> Roster | None:
        end = monotonic() + timeout
        if self._is_storm and not self._link.closed:
            self._news.release()
            if (answer := self._read_roster(seen)[0]) is not None:
                return answer
        while True:
            self._news.open()
            self._is_storm = len(self._news.next()) >= _STORM
            answer, next_expiry = self._read_roster(seen)
            left = end - monotonic()
            if answer is not None or left <= 0:
                return answer
            longest = left if next_expiry is None else min(left, next_expiry + _EXPIRY_MARGIN)
            self._news.next(longest, timeout - left)

    def _read_roster(self, seen: Hashable | None) -> tuple[Roster | None, float | None]:
        """The roster unless its version is ``seen``, and the seconds until a record may expire."""
        version = seen if isinstance(seen, str) and seen.isdecimal() else ""
        read = partial(_roster_in, version)
        return self._link.run("read the roster", "roster", self._keys.roster, [version], read=read, writes=False)[0]


def _roster_in(seen: str, reply: Any) -> tuple[Roster | None, float | None]:
    wait = int(reply[1])
    next_expiry = None if wait < 0 else wait / 1000
    if len(reply) == 2:
        return None, next_expiry
    version, _, base, records, gone, withdrawn = reply
    if base not in (b"", seen.encode()):
        raise ValueError("the changes are those since another version")
    entries = (_entry(node_id, stored) for node_id, stored in zip(records[::2], records[1::2], strict=True))
    roster = Roster(
        version=data_in(version).decode(),
        records=tuple(sorted(entries, key=lambda entry: entry.arrival)),
        withdrawn=frozenset(names_in(withdrawn)),
        base=base.decode() or None,
        gone=frozenset(names_in(gone)),
    )
    return roster, next_expiry


def _entry(node_id: Any, stored: Any) -> RosterEntry:
    _, arrival, record = data_in(stored).split(b" ", 2)
    return RosterEntry(node_id=data_in(node_id).decode(), arrival=int(arrival), record=record)
