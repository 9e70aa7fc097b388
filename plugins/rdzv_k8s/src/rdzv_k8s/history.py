"""The history of a run: one Lease with its last entries."""

from __future__ import annotations

from rdzv_core.backend import HISTORY_LENGTH

from .lease import LARGEST_DATA, Notes, pack
from .leases import Leases


def remember(leases: Leases, entry: bytes, keep: float, *, replaces: bytes = b"") -> None:
    """Add an entry, unless it is empty or too large for a Lease. Drop the oldest ones that no longer fit.

    The history then lives for ``keep`` seconds. An entry that equals ``replaces`` is deleted.
    """
    name = f"{leases.prefix}-history"
    can_be_added = bool(entry) and len(pack([entry])) <= LARGEST_DATA

    # Another node may write between our read and our write.
    for _ in leases.api.attempts():
        stored = leases.get(name)
        old_entries = stored.unpack(stored.notes.data) if stored else []
        entries = [old for old in old_entries if old != replaces]
        if can_be_added:
            entries.append(entry)
        if not entries:
            return

        notes = Notes(ttl=keep, run=leases.run_id, data=_pack_newest(entries))
        written = leases.rewrite(stored, notes) if stored else leases.create(name, kind="history", notes=notes)
        if written:  # None if another node has written first
            return


def _pack_newest(entries: list[bytes]) -> bytes:
    """Pack as many of the newest entries as a history may have and a Lease can hold."""
    newest = entries[-HISTORY_LENGTH:]
    while len(data := pack(newest)) > LARGEST_DATA:
        del newest[0]
    return data


def read_history(leases: Leases) -> tuple[bytes, ...]:
    """Return the entries, oldest first."""
    stored = leases.get(f"{leases.prefix}-history")
    return tuple(stored.unpack(stored.notes.data)) if stored else ()
