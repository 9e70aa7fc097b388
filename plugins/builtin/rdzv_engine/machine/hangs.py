"""What the members' standstills show: whether the round hangs, and who keeps the others waiting (rule 17)."""

from __future__ import annotations

import zlib
from collections.abc import Sequence
from dataclasses import dataclass

from rdzv_engine.machine.places import describe_positions
from rdzv_engine.machine.record import Record
from rdzv_engine.machine.report import Position, Standstill


@dataclass(frozen=True, slots=True, kw_only=True)
class Counts:
    """The standstills that some members have reported."""

    reports: tuple[tuple[Record, Standstill], ...]
    is_complete: bool
    """Each live member that has not finished has reported one."""
    has_all_reports: bool = True
    """No other member lives that cannot report."""

    @property
    def positions(self) -> list[tuple[Record, Position]]:
        """All, each with its member."""
        return [(record, position) for record, still in self.reports for position in still.positions]

    @property
    def seconds(self) -> float:
        """The longest time that a rank has waited; if none waits, the time since the last move."""
        waits = [still.seconds for _, still in self.reports if any(position.waits for position in still.positions)]
        return max(waits) if waits else min((still.seconds for _, still in self.reports), default=0.0)

    @property
    def waiting(self) -> int:
        """The number of ranks that wait for their peers or their DataLoader, and do nothing else.

        A mute rank may wait for any rank that is not. If all are mute, they may be in the same long computation.
        """
        positions = [position for _, position in self.positions]
        mute_may_wait = any(not (p.mute or p.exited) for p in positions)
        return sum(p.count for p in positions if p.is_blocked or (mute_may_wait and p.mute and not p.works))

    @property
    def is_hang(self) -> bool:
        """Whether some ranks wait and none works. Not every wait is counted, so any rank that works may be awaited."""
        if not self.is_complete or not self.waiting or any(position.works for _, position in self.positions):
            return False
        # A member that cannot report may be the one that works, unless the others show a cause among themselves.
        return self.has_all_reports or bool(self.behind) or any(position.loads for _, position in self.positions)

    @property
    def is_overdue(self) -> bool:
        """Whether programs that report no steps have not moved for ``stall_timeout``, whatever they do."""
        has_program = any(not position.exited for _, position in self.positions)
        return self.is_complete and has_program and all(still.overdue for _, still in self.reports)

    @property
    def behind(self) -> list[tuple[Record, Position]]:
        """The ranks that have not begun a collective in which another waits, and wait for nobody themselves."""
        awaited = _highest_counts([position for _, position in self.positions if position.waits])
        return [
            (record, position)
            for record, position in self.positions
            if not position.waits and any(count < awaited.get(group, 0) for group, count in position.begun.items())
        ]

    @property
    def fingerprint(self) -> str:
        """What is the same for two rounds that hang in the same places, after the same number of collectives.

        Empty without collectives: each batch may hang in the same line.
        """
        positions = [position for _, position in self.positions]
        if not any(_highest_counts(positions).values()):
            return ""
        places = {position.where for position in positions if not position.works}
        return f"{zlib.crc32(repr((sorted(places), sorted(_highest_counts(positions).items()))).encode()):08x}"


def read_counts(members: Sequence[Record], number: int, *, has_all_reports: bool = True) -> Counts:
    """Collect what these live members have reported about the round. One that has finished need not report."""
    reports = tuple((record, still) for record in members if (still := record.report_on(number).standstill))
    unfinished = [record for record in members if not record.has_finished(number)]
    is_complete = bool(unfinished) and all(record.report_on(number).standstill for record in unfinished)
    return Counts(reports=reports, is_complete=is_complete, has_all_reports=has_all_reports)


def _highest_counts(positions: Sequence[Position]) -> dict[str, int]:
    highest: dict[str, int] = {}
    for position in positions:
        highest |= {group: max(count, highest.get(group, 0)) for group, count in position.begun.items()}
    return highest


@dataclass(frozen=True, slots=True, kw_only=True)
class Delay:
    """The job does not move, or some of its ranks wait; but that is no reason to restart it."""

    node: Record | None
    """The member that they wait for; None if its report does not show that."""
    seconds: float
    is_complete: bool
    """All members have reported that none of their workers moves, so the number of ranks and the reason are final."""
    is_idle: bool
    """Also, no rank shows a sign of work."""
    reason: str


def find_delay(members: Sequence[Record], number: int, *, has_all_reports: bool = True) -> Delay | None:
    """Say where the ranks are, for how long, and why the round goes on; None if the job moves, or if it hangs."""
    counts = read_counts(members, number, has_all_reports=has_all_reports)
    stands_still = counts.is_complete and not any(still.moves for _, still in counts.reports)
    if not (counts.waiting or stands_still) or counts.is_hang or counts.is_overdue:
        return None
    node, what = _describe_wait(counts) or (None, _describe_standstill(counts))
    reason = f"{what}. No restart, because {_why_it_goes_on(counts)}"
    is_idle = stands_still and not any(position.works for _, position in counts.positions)
    return Delay(node=node, seconds=counts.seconds, is_complete=stands_still, is_idle=is_idle, reason=reason)


def _describe_wait(counts: Counts) -> tuple[Record, str] | None:
    """Say who keeps how many ranks waiting; None if the reports do not show that."""
    waiters = [position for _, position in counts.positions if position.waits]
    late = counts.behind or [pair for pair in counts.positions if pair[1].works and not pair[1].waits]
    if not late or not any(position.is_blocked for position in waiters):
        return None
    node, position = min(late, key=lambda pair: (not pair[1].works, pair[1].rank))
    where = max(waiters, key=lambda waiter: (waiter.is_blocked, waiter.count)).where
    count = sum(waiter.count for waiter in waiters if waiter.where == where)
    parts = [
        f"rank {position.rank} on {node.addr} has kept {count:,} rank{'s' * (count > 1)} waiting"
        f"{where and f' in {where}'} for {counts.seconds:.0f} s"
    ]
    told_ranks = {waiter.rank for waiter in waiters if waiter.where == where}
    if position.where and position.count == 1:
        parts.append(f"it {'works' if position.works else 'is'} in {position.where}")
        told_ranks.add(position.rank)
    if others := [(record, other) for record, other in counts.positions if other.rank not in told_ranks]:
        parts.append(describe_positions(others))
    return node, "; ".join(parts)


def _describe_standstill(counts: Counts) -> str:
    who = "the job has" if counts.is_complete and not any(still.moves for _, still in counts.reports) else "ranks have"
    return f"{who} not moved for {counts.seconds:.0f} s: {describe_positions(counts.positions)}"


def _why_it_goes_on(counts: Counts) -> str:
    if working := [position for _, position in counts.positions if position.works]:
        behind = {position.rank for _, position in counts.behind}
        position = min(working, key=lambda position: (position.rank not in behind, position.waits, position.rank))
        return f"rank {position.rank} may be at work{position.sign and f': {position.sign}'}"
    if not counts.is_complete:
        return "other nodes have not reported a hang"
    if counts.waiting:
        return "a node that is cut off from the backend may still be working"
    if any(position.mute for _, position in counts.positions):
        return "all ranks hold the GIL, and may be computing"
    return "no rank is blocked on another part of the job, such as a collective or a DataLoader"
