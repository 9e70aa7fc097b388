"""Says in one line of limited length where the workers of a round are."""

from __future__ import annotations

from collections.abc import Sequence

from rdzv_engine.machine.record import Record
from rdzv_engine.machine.report import MOST_PLACES, Place, Position, merged


def describe_places(found: Sequence[tuple[Record, Place]]) -> str:
    """Group the workers by place. Those that do not wait come first."""
    hosts = {place.rank: record.addr for record, place in found}
    places = merged(place for _, place in found)
    parts = [_describe(place, hosts[place.rank]) for place in places[:MOST_PLACES]]
    if rest := sum(place.count for place in places[MOST_PLACES:]):
        parts.append(f"{rest:,} more elsewhere")
    return "; ".join(parts)


def describe_positions(found: Sequence[tuple[Record, Position]]) -> str:
    """The same, after those that have exited."""
    living = [(r, Place(rank=p.rank, count=p.count, where=p.where, waits=p.waits)) for r, p in found if not p.exited]
    parts = [describe_places(living)] if living else []
    if exited := [(record, position) for record, position in found if position.exited]:
        record, first = min(exited, key=lambda pair: pair[1].rank)
        who, count = f"rank {first.rank} on {record.addr}", sum(position.count for _, position in exited)
        parts.insert(0, f"{who} has exited" if count == 1 else f"{count:,} ranks, such as {who}, have exited")
    return "; ".join(parts)


def _describe(place: Place, host: str) -> str:
    one, many = ("waits", "wait") if place.waits else ("is", "are")
    who, verb = (f"rank {place.rank} on {host}", one) if place.count == 1 else (f"{place.count:,} ranks", many)
    if place.count > 1 and not place.waits:
        who += f", such as rank {place.rank} on {host},"
    return f"{who} {verb} in {place.where}" if place.where else f"{who} gave no stack"
