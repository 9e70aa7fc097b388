"""What the members' standstills show: whether the round hangs, and who keeps the others waiting (rule 17).

A *record* is the value that a node writes about itself. A member reports a *standstill* in it when one of its workers
has not moved for ``hang_timeout``. Each *position* in a standstill describes some ranks: where they are, how many
collectives they have begun, whether they *wait* for their peers, and whether they show a sign of *work*. A rank is
*blocked* if it waits for peers or a DataLoader and does no work, and *mute* if a call holds its GIL, so that it has no
counts.
"""

from __future__ import annotations

import zlib
from collections.abc import Sequence
from dataclasses import dataclass

from rdzv_engine.machine.places import describe_positions
from rdzv_engine.machine.record import Record
from rdzv_engine.machine.report import Position, Standstill


@dataclass(frozen=True, slots=True, kw_only=True)
class Standstills:
    """The standstills that some members have reported."""

    reports: tuple[tuple[Record, Standstill], ...]
    is_complete: bool
    """Each live member that has not finished has reported one."""
    has_all_reports: bool = True
    """No other member lives that cannot report."""

    @property
    def positions(self) -> list[tuple[Record, Position]]:
        """All, each with its member."""
        return [(record, position) for record, standstill in self.reports for position in standstill.positions]

    @property
    def seconds(self) -> float:
        """The longest time that a rank has waited; if none waits, the time since the last move."""
        standstills = [standstill for _, standstill in self.reports]
        with_waits = [standstill for standstill in standstills if _has_waiting_rank(standstill)]
        if with_waits:
            return max(standstill.seconds for standstill in with_waits)
        return min((standstill.seconds for standstill in standstills), default=0.0)

    @property
    def blocked_ranks(self) -> int:
        """The number of ranks that wait for their peers or their DataLoader, and do nothing else."""
        positions = [position for _, position in self.positions]

        # A mute rank may wait for any rank that is not. If all are mute, they may be in the same long computation.
        mute_may_wait = any(not position.mute and not position.exited for position in positions)

        count = 0
        for position in positions:
            is_idle_and_mute = position.mute and not position.works
            if position.is_blocked or (is_idle_and_mute and mute_may_wait):
                count += position.count
        return count

    @property
    def shows_work(self) -> bool:
        """Whether any rank shows a sign of work."""
        return any(position.works for _, position in self.positions)

    @property
    def is_job_still(self) -> bool:
        """Whether all members have reported that none of their workers moves."""
        return self.is_complete and not any(standstill.moves for _, standstill in self.reports)

    @property
    def is_hang(self) -> bool:
        """Whether some ranks wait and none works. Not every wait is counted, so any rank that works may be awaited."""
        if not self.is_complete or not self.blocked_ranks or self.shows_work:
            return False
        if self.has_all_reports:
            return True

        # A member that cannot report may be the one that works, unless the others show a cause among themselves.
        return bool(self.behind) or any(position.loads for _, position in self.positions)

    @property
    def is_overdue(self) -> bool:
        """Whether programs that report no steps have not moved for ``stall_timeout``, whatever they do."""
        has_program = any(not position.exited for _, position in self.positions)
        return self.is_complete and has_program and all(standstill.overdue for _, standstill in self.reports)

    @property
    def behind(self) -> list[tuple[Record, Position]]:
        """The ranks that have not begun a collective in which another waits, and wait for nobody themselves."""
        awaited = _highest_counts([position for _, position in self.positions if position.waits])

        def is_behind(position: Position) -> bool:
            return any(count < awaited.get(group, 0) for group, count in position.begun.items())

        return [(record, position) for record, position in self.positions if not position.waits and is_behind(position)]

    @property
    def fingerprint(self) -> str:
        """What is the same for two rounds that hang in the same places, after the same number of collectives.

        Empty without collectives: each batch may hang in the same line.
        """
        positions = [position for _, position in self.positions]
        counts = _highest_counts(positions)
        if not any(counts.values()):
            return ""

        places = {position.where for position in positions if not position.works}
        text = repr((sorted(places), sorted(counts.items())))
        return f"{zlib.crc32(text.encode()):08x}"


def collect_standstills(members: Sequence[Record], round_number: int, *, has_all_reports: bool = True) -> Standstills:
    """Collect what these live members have reported about the round. One that has finished need not report."""
    reports = []
    for record in members:
        standstill = record.report_on(round_number).standstill
        if standstill is not None:
            reports.append((record, standstill))

    unfinished = [record for record in members if not record.has_finished(round_number)]
    is_complete = bool(unfinished) and all(record.report_on(round_number).standstill for record in unfinished)
    return Standstills(reports=tuple(reports), is_complete=is_complete, has_all_reports=has_all_reports)


def _has_waiting_rank(standstill: Standstill) -> bool:
    return any(position.waits for position in standstill.positions)


def _highest_counts(positions: Sequence[Position]) -> dict[str, int]:
    """Return the most collectives that any of these ranks has begun, by process group."""
    highest: dict[str, int] = {}
    for position in positions:
        for group, count in position.begun.items():
            highest[group] = max(count, highest.get(group, 0))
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


def find_delay(members: Sequence[Record], round_number: int, *, has_all_reports: bool = True) -> Delay | None:
    """Say where the ranks are, for how long, and why the round goes on; None if the job moves, or if it hangs."""
    standstills = collect_standstills(members, round_number, has_all_reports=has_all_reports)
    is_job_still = standstills.is_job_still
    if not standstills.blocked_ranks and not is_job_still:
        return None
    if standstills.is_hang or standstills.is_overdue:  # the round restarts for that
        return None

    if awaited := _find_awaited_rank(standstills):
        node, position = awaited
        situation = _describe_wait(node, position, standstills)
    else:
        node = None
        situation = _describe_standstill(standstills)

    return Delay(
        node=node,
        seconds=standstills.seconds,
        is_complete=is_job_still,
        is_idle=is_job_still and not standstills.shows_work,
        reason=f"{situation}. No restart, because {_explain_no_restart(standstills)}",
    )


def _find_awaited_rank(standstills: Standstills) -> tuple[Record, Position] | None:
    """Return who keeps other ranks waiting; None if none is blocked in a collective, or the reports do not show it."""
    positions = standstills.positions
    if not any(position.waits and position.is_blocked for _, position in positions):
        return None

    # Not every wait is counted. So if no rank is behind, any rank that works may be the awaited one.
    working = [(record, position) for record, position in positions if position.works and not position.waits]
    candidates = standstills.behind or working

    def working_then_lowest(candidate: tuple[Record, Position]) -> tuple[bool, int]:
        _, position = candidate
        return not position.works, position.rank

    return min(candidates, key=working_then_lowest, default=None)


def _describe_wait(node: Record, awaited: Position, standstills: Standstills) -> str:
    """Say who keeps how many ranks waiting, and then where all other ranks are."""
    # Ranks may wait in several places. The sentence is about that of the largest blocked group.
    all_waiters = [position for _, position in standstills.positions if position.waits]
    where = max(all_waiters, key=lambda waiter: (waiter.is_blocked, waiter.count)).where
    waiters = [waiter for waiter in all_waiters if waiter.where == where]

    count = sum(waiter.count for waiter in waiters)
    ranks = f"{count:,} ranks" if count > 1 else f"{count} rank"
    in_place = f" in {where}" if where else ""
    parts = [f"rank {awaited.rank} on {node.addr} has kept {ranks} waiting{in_place} for {standstills.seconds:.0f} s"]
    described_ranks = {waiter.rank for waiter in waiters}

    if awaited.where and awaited.count == 1:  # a group of ranks is described with the others
        verb = "works" if awaited.works else "is"
        parts.append(f"it {verb} in {awaited.where}")
        described_ranks.add(awaited.rank)

    others = [(record, position) for record, position in standstills.positions if position.rank not in described_ranks]
    if others:
        parts.append(describe_positions(others))
    return "; ".join(parts)


def _describe_standstill(standstills: Standstills) -> str:
    who = "the job has" if standstills.is_job_still else "ranks have"
    return f"{who} not moved for {standstills.seconds:.0f} s: {describe_positions(standstills.positions)}"


def _explain_no_restart(standstills: Standstills) -> str:
    """Name the condition of :attr:`Standstills.is_hang` that does not hold."""
    if working := [position for _, position in standstills.positions if position.works]:
        # Name the rank that the others most likely wait for: one that is behind, or at least does not wait itself.
        behind = {position.rank for _, position in standstills.behind}
        named = min(working, key=lambda position: (position.rank not in behind, position.waits, position.rank))
        sign = f": {named.sign}" if named.sign else ""
        return f"rank {named.rank} may be at work{sign}"

    if not standstills.is_complete:
        return "other nodes have not reported a hang"
    if standstills.blocked_ranks:  # with all reports, this would be a hang
        return "a node that is cut off from the backend may still be working"
    if any(position.mute for _, position in standstills.positions):
        return "all ranks hold the GIL, and may be computing"
    return "no rank is blocked on another part of the job, such as a collective or a DataLoader"
