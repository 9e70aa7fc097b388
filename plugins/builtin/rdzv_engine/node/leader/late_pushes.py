"""Finds out whether a pushed roster may be older than the leader's own last read (rule 3).

Pushes come in order, but a read can overtake them, and the versions of two rosters do not say which is newer. So the
leader compares their nodes. If its read has found a node that no push has shown yet, the pushes may still be behind.
"""

from __future__ import annotations

from rdzv_core.backend import Roster


class LatePushes:
    """Compares the pushes that one leader gets with its own reads."""

    def __init__(self) -> None:
        self._last_push: Roster | None = None
        self._awaited: set[tuple[str, int]] = set()
        """The nodes of the last read that no push has shown yet."""

    def note_push(self, roster: Roster) -> None:
        """The store has pushed this complete roster."""
        self._last_push = roster
        if self._awaited:
            self._awaited -= _nodes_in(roster)

    def note_read(self, roster: Roster | None) -> None:
        """A read has found this complete roster, or has confirmed it."""
        if roster is self._last_push:  # the usual case needs no look at the records
            self._awaited = set()
        else:
            self._awaited = _nodes_in(roster) - _nodes_in(self._last_push)

    def may_be_behind(self, roster: Roster | None) -> bool:
        """Whether this roster is a push that lacks a node of the last read. That node may be gone, or still to come."""
        return roster is self._last_push and bool(self._awaited)


def _nodes_in(roster: Roster | None) -> set[tuple[str, int]]:
    """Return the id and the arrival number of each node. A node that has left and come back has a new number."""
    if roster is None:
        return set()
    return {(entry.node_id, entry.arrival) for entry in roster.records}
