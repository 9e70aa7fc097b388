"""A job whose id is taken runs as ``ID@...``. It notes that in the history of ``ID``, so no reader lists the store."""

from __future__ import annotations

from collections.abc import Iterable
from contextlib import suppress

import msgspec

from rdzv_core.backend import CoordinationBackend

MOST_NOTES = 8
"""Only this many notes are kept, so that they do not push the events out."""


class _Note(msgspec.Struct, tag_field="event", tag="namesake"):
    run: str


def read_namesakes(entries: Iterable[bytes]) -> list[str]:
    """Return the runs of the latest other jobs that wanted the id of this history, oldest first."""
    runs = []
    for entry in dict.fromkeys(entries):
        with suppress(msgspec.MsgspecError, ValueError, RecursionError):
            runs.append(msgspec.json.decode(entry, type=_Note).run)
    return runs


def note_namesake(backend: CoordinationBackend, run: str, keep: float) -> None:
    """Note for ``keep`` seconds that the job in ``run`` wanted the id of the backend's run."""
    known = read_namesakes(backend.history())
    entry = msgspec.json.encode(_Note(run))
    if run in known:
        backend.remember(b"", keep)  # an empty entry only renews the history
    elif len(known) < MOST_NOTES:
        backend.remember(entry, keep)
    else:
        oldest = msgspec.json.encode(_Note(known[0]))
        backend.replace_entry(oldest, entry, keep)
