"""What the members' counts of collectives show: whether the round hangs, and who keeps the others waiting (rule 17)."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

from rdzv_core.dynamic.machine.record import Record
from rdzv_core.dynamic.machine.report import Position


@dataclass(frozen=True, slots=True, kw_only=True)
class Counts:
    """The positions that some members have reported."""

    positions: tuple[tuple[Record, Position], ...]
    seconds: float
    """The longest time that a rank has waited."""
    is_complete: bool
    """No member's report is missing."""

    @property
    def waiting(self) -> int:
        """The number of ranks that wait in a collective, and do nothing else."""
        return sum(position.count for _, position in self.positions if position.waits and not position.works)

    @property
    def is_hang(self) -> bool:
        """Whether some ranks wait and none works. Not every wait is counted, so any rank that works may be awaited."""
        return self.is_complete and self.waiting > 0 and not any(position.works for _, position in self.positions)

    @property
    def behind(self) -> list[tuple[Record, Position]]:
        """The ranks that have not begun a collective in which another waits, and wait for nobody themselves."""
        awaited: dict[str, int] = {}
        for _, position in self.positions:
            for group, count in position.begun.items() if position.waits else ():
                awaited[group] = max(count, awaited.get(group, 0))
        return [
            (record, position)
            for record, position in self.positions
            if not position.waits and any(count < awaited.get(group, 0) for group, count in position.begun.items())
        ]


def read_counts(members: Sequence[Record], number: int) -> Counts:
    """Collect what these members have reported about the round."""
    reports = [(record, still) for record in members if (still := record.report_on(number).standstill)]
    waits = (still.seconds for _, still in reports if any(position.waits for position in still.positions))
    return Counts(
        positions=tuple((record, position) for record, still in reports for position in still.positions),
        seconds=max(waits, default=0.0),
        is_complete=len(reports) == len(members) > 0,
    )


@dataclass(frozen=True, slots=True, kw_only=True)
class Delay:
    """Ranks wait for one that works, or that may work."""

    node: Record | None
    """The member that they wait for; None if its report does not show that."""
    seconds: float
    is_complete: bool
    """All members have reported, so the number of ranks is final."""
    reason: str


def find_delay(members: Sequence[Record], number: int) -> Delay | None:
    """Say who keeps how many ranks waiting, for how long, and where; None if nobody waits, or if it is a hang."""
    counts = read_counts(members, number)
    if not counts.waiting or counts.is_hang:
        return None
    waiter = max((p for _, p in counts.positions if p.waits and not p.works), key=lambda position: position.count)
    pending = sum(position.count for _, position in counts.positions if position.waits)
    ranks = "1 rank" if pending == 1 else f"{pending:,} ranks"
    waited = f"{waiter.where and f' in {waiter.where}'} for {counts.seconds:.0f} s"
    late = counts.behind or [
        (record, position) for record, position in counts.positions if position.works and not position.waits
    ]
    if not late:
        reason = f"{ranks} {'has' if pending == 1 else 'have'} waited{waited}"
        return Delay(node=None, seconds=counts.seconds, is_complete=counts.is_complete, reason=reason)
    node, position = min(late, key=lambda pair: (not pair[1].works, pair[1].rank))
    doing = position.where and f"; it {'works' if position.works else 'is'} in {position.where}"
    reason = f"rank {position.rank} on {node.addr} has kept {ranks} waiting{waited}{doing}"
    return Delay(node=node, seconds=counts.seconds, is_complete=counts.is_complete, reason=reason)
