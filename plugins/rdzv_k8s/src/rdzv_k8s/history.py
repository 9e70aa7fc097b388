"""The history of a run: one Lease with its last entries."""

from __future__ import annotations

from rdzv_core.backend import HISTORY_LENGTH

from .lease import LARGEST_DATA, Notes, pack
from .leases import Leases


def remember(leases: Leases, entry: bytes, keep: float, *, replaces: bytes = b"") -> None:
    """Add an entry, unless it is empty or too large for a Lease. Drop the oldest ones that no longer fit."""
    name = f"{leases.prefix}-history"
    added = [entry] if entry and len(pack([entry])) <= LARGEST_DATA else []
    for _ in leases.api.attempts():
        held = leases.get(name)
        kept = [old for old in held.unpack(held.notes.data) if old != replaces] if held else []
        entries = (kept + added)[-HISTORY_LENGTH:]
        if not entries:
            return
        while len(data := pack(entries)) > LARGEST_DATA:
            del entries[0]
        notes = Notes(ttl=keep, run=leases.run_id, data=data)
        if leases.rewrite(held, notes) if held else leases.create(name, "history", notes):
            return


def read_history(leases: Leases) -> tuple[bytes, ...]:
    """Return the entries, oldest first."""
    held = leases.get(f"{leases.prefix}-history")
    return tuple(held.unpack(held.notes.data)) if held else ()
