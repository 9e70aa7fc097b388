"""Says in one line of limited length where the workers of a round are.

A *place* says where some ranks are in their stacks. A position says that too, and more, such as whether they have
exited.
"""

from __future__ import annotations

from collections.abc import Sequence

from rdzv_engine.machine.state.record import Record
from rdzv_engine.machine.state.report import MOST_PLACES, Place, Position, merge_places


def describe_places(found: Sequence[tuple[Record, Place]]) -> str:
    """Group the workers by place. Those that do not wait come first."""
    host_of_rank = {place.rank: record.addr for record, place in found}
    places = merge_places(place for _, place in found)
    parts = [_describe_place(place, host_of_rank[place.rank]) for place in places[:MOST_PLACES]]

    ranks_elsewhere = sum(place.count for place in places[MOST_PLACES:])
    if ranks_elsewhere:
        parts.append(f"{ranks_elsewhere:,} more elsewhere")
    return "; ".join(parts)


def describe_positions(found: Sequence[tuple[Record, Position]]) -> str:
    """Name the workers that have exited, and then group the others by place."""
    exited = [(record, position) for record, position in found if position.exited]
    running = [(record, _place_of(position)) for record, position in found if not position.exited]

    parts = []
    if exited:
        parts.append(_describe_exits(exited))
    if running:
        parts.append(describe_places(running))
    return "; ".join(parts)


def _place_of(position: Position) -> Place:
    return Place(rank=position.rank, count=position.count, where=position.where, waits=position.waits)


def _describe_exits(exited: Sequence[tuple[Record, Position]]) -> str:
    record, lowest = min(exited, key=lambda pair: pair[1].rank)
    who = f"rank {lowest.rank} on {record.addr}"
    count = sum(position.count for _, position in exited)
    return f"{who} has exited" if count == 1 else f"{count:,} ranks, such as {who}, have exited"


def _describe_place(place: Place, host: str) -> str:
    """Say where the ranks of a place are. ``place.rank`` is the lowest of them, and runs on ``host``."""
    lowest = f"rank {place.rank} on {host}"
    if place.count == 1:
        who = lowest
        verb = "waits" if place.waits else "is"
    elif place.waits:
        who = f"{place.count:,} ranks"  # ranks that wait for others are victims, so their hosts do not matter
        verb = "wait"
    else:
        who = f"{place.count:,} ranks, such as {lowest},"  # they may be the cause, so people need a host to look at
        verb = "are"
    return f"{who} {verb} in {place.where}" if place.where else f"{who} gave no stack"
