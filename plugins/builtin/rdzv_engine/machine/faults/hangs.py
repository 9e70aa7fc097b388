"""Whether the round hangs, and who keeps the others waiting, by the members' *standstills* (rule 17).

A member reports a standstill when one of its workers has not moved for ``hang_timeout``. A rank is *blocked* if it
waits for peers or a DataLoader and does no work. A rank is *behind* if it has not begun a collective in which another
rank waits.
"""

from __future__ import annotations

import zlib
from collections.abc import Sequence
from dataclasses import dataclass

from rdzv_engine.machine.faults.places import describe_positions
from rdzv_engine.machine.state.record import Record
from rdzv_engine.machine.state.report import Position, Standstill


@dataclass(frozen=True, slots=True, kw_only=True)
class Standstills:
    """The reports of members that a worker has stopped moving. Each has *positions*, which say where its ranks are."""

    reports: tuple[tuple[Record, Standstill], ...]
    have_all_running_reported: bool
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
    def maybe_blocked_rank_count(self) -> int:
        """The number of ranks that do no work, and wait or may be waiting for their peers or their DataLoader.

        An idle rank in which a call holds the GIL may be waiting. It counts if the GIL of another live rank is free.
        """
        positions = [position for _, position in self.positions]

        # A rank in which a call holds the GIL (``mute``) may be waiting for a live rank whose GIL is free. If all live
        # ranks hold it, they may just be in the same long computation.
        live = [position for position in positions if not position.exited]
        mute_may_wait = any(not position.mute for position in live)

        count = 0
        for position in positions:
            is_idle_and_mute = position.mute and not position.works
            may_wait_mutely = is_idle_and_mute and mute_may_wait
            if position.is_blocked or may_wait_mutely:
                count += position.count
        return count

    @property
    def shows_work(self) -> bool:
        """Whether any rank shows a sign of work."""
        return any(position.works for _, position in self.positions)

    @property
    def is_job_still(self) -> bool:
        """Whether all members have reported that none of their workers moves."""
        return self.have_all_running_reported and not any(standstill.moves for _, standstill in self.reports)

    @property
    def is_hang(self) -> bool:
        """Whether some ranks are blocked and none works.

        Some waits do not show in the counts of collectives. So any rank that works may be the one that all wait for.
        """
        if not self.have_all_running_reported or not self.maybe_blocked_rank_count or self.shows_work:
            return False
        if self.has_all_reports:
            return True

        # The others may be waiting for the member that cannot report, and that member may be at work. So it is a hang
        # only if the reports show a cause: a rank that is behind, or that waits for a DataLoader.
        return bool(self.behind) or any(position.loads for _, position in self.positions)

    @property
    def is_overdue(self) -> bool:
        """Whether programs that report no steps have not moved for ``stall_timeout``, whatever they do."""
        has_program = any(not position.exited for _, position in self.positions)
        return (
            self.have_all_running_reported and has_program and all(standstill.overdue for _, standstill in self.reports)
        )

    @property
    def behind(self) -> list[tuple[Record, Position]]:
        """The ranks that have not begun a collective in which another waits, and wait for nobody themselves."""
        awaited = _highest_counts([position for _, position in self.positions if position.waits])

        def is_behind(position: Position) -> bool:
            return any(count < awaited.get(group, 0) for group, count in position.begun.items())

        return [(record, position) for record, position in self.positions if not position.waits and is_behind(position)]

    @property
    def checksum(self) -> str:
        """A checksum that is equal for two rounds that hang in the same code, after the same number of collectives.

        Empty if no collective was counted: the code alone cannot tell a hang in one batch from a hang in a later one.
        """
        positions = [position for _, position in self.positions]
        counts = _highest_counts(positions)
        if not any(counts.values()):
            return ""

        places = {position.where for position in positions if not position.works}
        text = repr((sorted(places), sorted(counts.items())))
        return f"{zlib.crc32(text.encode()):08x}"


def collect_standstills(members: Sequence[Record], round_number: int, *, has_all_reports: bool = True) -> Standstills:
    """Collect the reports of these live members that a worker has stopped moving in this round.

    ``has_all_reports`` is false if a further member may be at work but cannot report.
    """
    reports = []
    for record in members:
        standstill = record.report_on(round_number).standstill
        if standstill is not None:
            reports.append((record, standstill))

    unfinished = [record for record in members if not record.has_finished(round_number)]
    have_all_reported = bool(unfinished) and all(record.report_on(round_number).standstill for record in unfinished)
    return Standstills(
        reports=tuple(reports), have_all_running_reported=have_all_reported, has_all_reports=has_all_reports
    )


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

    awaited_member: Record | None
    """The member that they wait for; None if its report does not show that."""
    seconds: float
    is_job_still: bool
    """All members have reported that none of their workers moves, so the number of ranks and the reason are final."""
    is_idle: bool
    """The job is still, and no rank shows a sign of work."""
    situation: str
    """Where the ranks are, and for how long."""
    reason: str
    """The situation, and why no restart follows."""
    has_announced_pause: bool = False


def find_delay(members: Sequence[Record], round_number: int, *, has_all_reports: bool = True) -> Delay | None:
    """Describe a wait that is no reason for a restart: where the ranks are, for how long, and why the round goes on.

    There is such a wait if some ranks are blocked, or no worker moves. Return None if there is none, or if the round
    must restart for it.
    """
    standstills = collect_standstills(members, round_number, has_all_reports=has_all_reports)
    is_job_still = standstills.is_job_still
    is_delayed = standstills.maybe_blocked_rank_count > 0 or is_job_still
    if not is_delayed:
        return None
    if standstills.is_hang or standstills.is_overdue:  # the round restarts, so this is more than a delay
        return None

    if awaited := _find_awaited_rank(standstills):
        awaited_member, position = awaited
        situation = _describe_wait(awaited_member, position, standstills)
    else:
        awaited_member = None
        situation = _describe_standstill(standstills)

    return Delay(
        awaited_member=awaited_member,
        seconds=standstills.seconds,
        is_job_still=is_job_still,
        is_idle=is_job_still and not standstills.shows_work,
        situation=situation,
        reason=f"{situation}. No restart, because {_explain_no_restart(standstills)}",
        has_announced_pause=any(position.sign == Position.PAUSE for _, position in standstills.positions),
    )


def _find_awaited_rank(standstills: Standstills) -> tuple[Record, Position] | None:
    """Return the rank that keeps others waiting, as its member and the report of where that rank is.

    Return None if no rank waits idly in a collective, or if the reports do not show for whom. The first choice is a
    rank that has not begun a collective in which another waits.
    """
    positions = standstills.positions
    waiters = [position for _, position in positions if position.waits]
    is_any_blocked_on_peers = any(waiter.is_blocked for waiter in waiters)
    if not is_any_blocked_on_peers:
        return None

    # Some waits do not show in the counts of collectives. So if no rank is behind, any rank that works may be awaited.
    working = [(record, position) for record, position in positions if position.works and not position.waits]
    candidates = standstills.behind or working

    # Name the lowest rank among those that work; if none works, among all.
    working_candidates = [(record, position) for record, position in candidates if position.works]
    return min(working_candidates or candidates, key=_rank_of, default=None)


def _rank_of(candidate: tuple[Record, Position]) -> int:
    _, position = candidate
    return position.rank


def _describe_wait(node: Record, awaited: Position, standstills: Standstills) -> str:
    """Say who keeps how many ranks waiting, and then where all other ranks are."""
    # Ranks may wait in several places. The sentence names the place of the largest group, and prefers blocked groups.
    all_waiters = [position for _, position in standstills.positions if position.waits]
    blocked_waiters = [waiter for waiter in all_waiters if waiter.is_blocked]
    largest_group = max(blocked_waiters or all_waiters, key=lambda waiter: waiter.count)
    where = largest_group.where
    waiters = [waiter for waiter in all_waiters if waiter.where == where]

    count = sum(waiter.count for waiter in waiters)
    ranks = f"{count:,} ranks" if count > 1 else f"{count} rank"
    in_place = f" in {where}" if where else ""
    parts = [f"rank {awaited.rank} on {node.addr} has kept {ranks} waiting{in_place} for {standstills.seconds:.0f} s"]
    described_ranks = {waiter.rank for waiter in waiters}

    # Say where the awaited rank is. If its position stands for several ranks, the list of the others names them.
    if awaited.where and awaited.count == 1:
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
    """Tell people why the round does not count as hung, although ranks wait or stand still.

    The text names the condition of :attr:`Standstills.is_hang` that does not hold.
    """
    if working := [position for _, position in standstills.positions if position.works]:
        named = _most_likely_awaited(working, standstills)
        sign = f": {named.sign}" if named.sign else ""  # the sign of work, in words
        return f"rank {named.rank} may be at work{sign}"

    if not standstills.have_all_running_reported:  # a live member has reported no standstill
        return "other nodes have not reported a hang"

    # Ranks are blocked, none works, and all live members have reported. is_hang is then false for only one reason: a
    # further member cannot report.
    if standstills.maybe_blocked_rank_count:
        return "a node that is cut off from the backend may still be working"

    # No rank counts as blocked. If one holds the GIL, that means that all live ranks do: see maybe_blocked_rank_count.
    if any(position.mute for _, position in standstills.positions):
        return "all ranks hold the GIL, and may be computing"
    return "no rank is blocked on another part of the job, such as a collective or a DataLoader"


def _most_likely_awaited(working: Sequence[Position], standstills: Standstills) -> Position:
    """Pick the lowest rank that is behind; else the lowest that does not wait itself; else the lowest of all."""
    ranks_behind = {position.rank for _, position in standstills.behind}
    behind = [position for position in working if position.rank in ranks_behind]
    candidates = behind or working
    not_waiting = [position for position in candidates if not position.waits]
    return min(not_waiting or candidates, key=lambda position: position.rank)
