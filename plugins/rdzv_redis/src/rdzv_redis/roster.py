"""Reads the roster of a run, and waits for its changes.

A write that changes the roster publishes a message.
"""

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
        self._subscription = Subscription(channels, keys.live)
        self._is_storm = False

    def read(self, seen: Hashable | None, timeout: float) -> Roster | None:
        """See :meth:`rdzv_core.backend.CoordinationBackend.roster`."""
        if seen is None or timeout <= 0:
            roster, _ = self._read_roster(seen)
            return roster

        try:
            return self._wait(seen, timeout)
        except Closed:
            return None

    def _wait(self, seen: Hashable, timeout: float) -> Roster | None:
        end = monotonic() + timeout
        # While many nodes join, the roster has probably changed already. So read it without a subscription, and
        # subscribe again only if it has not.
        if self._is_storm and not self._link.closed:  # after close(), go on to open(), which raises `Closed`
            self._subscription.release()
            roster, _ = self._read_roster(seen)
            if roster is not None:
                return roster

        while True:
            # Subscribe before the read, so that no change is missed. The messages that have come so far are only
            # counted: the read shows their changes.
            self._subscription.open()
            messages = self._subscription.next()  # does not wait
            self._is_storm = len(messages) >= _STORM

            roster, next_expiry = self._read_roster(seen)
            left = end - monotonic()
            if roster is not None or left <= 0:
                return roster

            # No message comes when a record expires, so read again at that time.
            longest_wait = left if next_expiry is None else min(left, next_expiry + _EXPIRY_MARGIN)
            # This only sleeps until a message comes. The next read shows what has changed.
            self._subscription.next(longest_wait, waited=timeout - left)

    def _read_roster(self, seen: Hashable | None) -> tuple[Roster | None, float | None]:
        """Return the roster unless its version is ``seen``, and the seconds until a record may expire."""
        # Our versions are decimal texts. For anything else, the empty version asks for the whole roster.
        version = seen if isinstance(seen, str) and seen.isdecimal() else ""
        parse = partial(_parse_roster, version)
        answer, _ = self._link.run("read the roster", "roster", self._keys.roster, [version], read=parse, writes=False)
        return answer


def _parse_roster(seen: str, reply: Any) -> tuple[Roster | None, float | None]:
    """Parse the reply of ``roster.lua``: the version, the time to the next expiry, and four more fields if changed."""
    next_expiry_ms = int(reply[1])
    next_expiry = None if next_expiry_ms < 0 else next_expiry_ms / 1000  # negative: no record is due to expire
    is_unchanged = len(reply) == 2
    if is_unchanged:
        return None, next_expiry

    version, _, base, ids_and_values, gone, withdrawn = reply
    # The reply has the changes since the version `base`, or the whole roster if `base` is empty.
    # `gone` lists the nodes that have left the roster since then, and `withdrawn` those that have left on purpose.
    if base not in (b"", seen.encode()):
        raise ValueError("the changes are those since another version")

    pairs = zip(ids_and_values[::2], ids_and_values[1::2], strict=True)
    entries = (_parse_entry(node_id, stored) for node_id, stored in pairs)
    roster = Roster(
        version=data_in(version).decode(),
        records=tuple(sorted(entries, key=lambda entry: entry.arrival)),
        withdrawn=frozenset(names_in(withdrawn)),
        base=base.decode() or None,
        gone=frozenset(names_in(gone)),
    )
    return roster, next_expiry


def _parse_entry(node_id: Any, stored: Any) -> RosterEntry:
    _seq, arrival, record = data_in(stored).split(b" ", 2)
    return RosterEntry(node_id=data_in(node_id).decode(), arrival=int(arrival), record=record)
