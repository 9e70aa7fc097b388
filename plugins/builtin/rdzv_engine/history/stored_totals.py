"""Keeps the totals of a job, although a backend keeps only the last entries of its history.

Now and then a node adds an entry with the totals so far. A reader takes the last one, and adds what has come since.
"""

from __future__ import annotations

import zlib
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass

import msgspec
from msgspec import Struct

from rdzv_core.events import Event
from rdzv_engine.history.entries import JobStopped, decode_event
from rdzv_engine.history.job_totals import Count, JobTotals

DUE_ENTRIES, DUE_BYTES = 40, 40_000
"""New totals are due after so many entries or bytes: a fifth of what any backend keeps."""


class _Totals(Struct, kw_only=True, tag_field="event", tag="totals"):
    """The entry. Older releases know no such event, and skip it."""

    last: int
    """The checksum of the last event that the books include. Others may have come between that one and this entry."""
    entries: Count
    """How many events the history had had until then."""
    books: JobTotals


@dataclass(frozen=True, slots=True, kw_only=True)
class Reading:
    """What a history adds up to."""

    books: JobTotals
    """Those of the last job with this run id."""
    kept: int
    dropped: int
    """How many events the backend still has, and how many it is known to have dropped."""
    new_totals: bytes | None
    """The entry to add, if one is due."""


def add_up(entries: Sequence[bytes]) -> Reading:
    """Read the entries of a history, oldest first."""
    entries = list(dict.fromkeys(entries))  # a write whose answer was lost is repeated
    events = [(entry, event) for entry in entries if (event := decode_event(entry))]
    found = [totals for entry in entries if (totals := _decode_totals(entry))]
    totals = max(found, key=lambda totals: totals.entries, default=_Totals(last=-1, entries=0, books=JobTotals()))
    checksums = [zlib.crc32(entry) for entry, _ in events]
    since = events[checksums.index(totals.last) + 1 :] if totals.last in checksums else events
    books = totals.books
    for _, event in since:
        books = books.after(event)
    kept, new = len(_lasting(events)), _lasting(since)
    count, is_due = totals.entries + len(new), len(new) >= DUE_ENTRIES or sum(map(len, new)) >= DUE_BYTES
    entry = msgspec.json.encode(_Totals(last=zlib.crc32(new[-1]), entries=count, books=books)) if is_due else None
    return Reading(books=books, kept=kept, dropped=max(0, count - kept), new_totals=entry)


def _lasting(events: Sequence[tuple[bytes, Event]]) -> list[bytes]:
    """Signs of life are replaced, so they are not counted."""
    return [entry for entry, event in events if not isinstance(event, JobStopped)]


def _decode_totals(entry: bytes) -> _Totals | None:
    with suppress(msgspec.MsgspecError, ValueError, RecursionError):
        return msgspec.json.decode(entry, type=_Totals)
    return None
