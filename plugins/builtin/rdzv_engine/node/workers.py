"""What a member knows about the work of its round: the report for the leader, and notices (rules 17 to 19)."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import replace
from typing import NamedTuple

from rdzv_core.errors import visible
from rdzv_core.events import NoticeReceived
from rdzv_core.text import mask_secrets
from rdzv_engine.machine.register import Register, Restart
from rdzv_engine.machine.report import (
    LONGEST_PLACE,
    LONGEST_SYMPTOM,
    LONGEST_TEXT,
    MOST_PLACES,
    Notice,
    Position,
    Report,
    Stall,
    Standstill,
    WorkerFailure,
    merged,
    shortened,
)
from rdzv_engine.node.clock import Clock
from rdzv_engine.node.orders import (
    CheckFailed,
    WorkerNews,
    WorkersCounted,
    WorkersEnded,
    WorkersPaced,
    WorkersSaved,
    WorkersStalled,
)
from rdzv_engine.node.replica import GRACE
from rdzv_engine.node.reporter import Reporter
from rdzv_engine.node.stage import Stage

MOST_GROUPS = 16
"""A position has the counts of so many groups."""

STANDSTILL_SIZE, POSITION_SIZE = 950, 135
"""Bytes of JSON for all positions of a node, and for one without its texts and counts. An attribute takes 1,024."""


class Deadline(NamedTuple):
    """A notice, on this node's monotonic clock."""

    reason: str
    deadline: float


class Workers:
    """Turns news of this node's workers into its report, and keeps the notices that concern them."""

    def __init__(self, clock: Clock, reporter: Reporter) -> None:
        self._clock = clock
        self._reporter = reporter
        self.notice: Deadline | None = None
        """The round restarts soon, so the workers should save their work."""
        self.is_notice_soft = False
        """That notice lasts longer while workers save."""
        self.own_notice: Deadline | None = None
        """This node leaves the run."""
        self._began = 0.0
        self._unwritten: Report | None = None
        """How far the workers got. It is written with the next join, which saves a call."""

    @property
    def are_out_of_time(self) -> bool:
        """This node's own notice is over."""
        return self.own_notice is not None and self._clock.monotonic() >= self.own_notice.deadline

    def begin(self, at: float) -> None:
        """This node enters a round. Times count from when rank 0's address came: all members read that at once."""
        self._began = at

    def end(self, stage: Stage) -> Stage:
        """This node goes to the barrier. Returns ``stage`` with the final report."""
        self.notice = None
        self.is_notice_soft = False
        report, self._unwritten = self._unwritten, None
        return stage if report is None else stage.reports(report)

    def report(self, stage: Stage, news: WorkerNews | Notice, *, restart: Restart | None) -> Stage:
        """Return ``stage`` with the news in its report. ``restart`` is why the round must restart, if it must."""
        now, report = self._clock.monotonic(), self._unwritten or stage.own_report
        if isinstance(news, Notice):
            own = Deadline(storable(news.reason), now + news.seconds + GRACE)  # the leader's restart comes first
            if self.own_notice is not None and self.own_notice.deadline <= own.deadline:
                return stage
            self.own_notice, report = own, replace(report, notice=replace(news, reason=own.reason))
        else:
            report = _updated(report, news, lasted=now - self._began, restart=restart)
        # A failure cannot wait for the join: stopping the other workers of this node may take long.
        written = stage.own_report
        is_urgent = (report.failure, report.final, report.stopped) != (written.failure, written.final, written.stopped)
        can_wait = isinstance(news, WorkersEnded) and not is_urgent
        self._unwritten = report if can_wait else None
        return stage if can_wait else stage.reports(report)

    def read_notice(self, register: Register | None) -> None:
        """Take the notice from the register of this node's round.

        A second one may shorten the time. A hard one replaces a soft one, even if it ends later.
        """
        if register is None or (notice := register.notice) is None:
            return
        deadline = self._clock.monotonic() + notice.seconds
        becomes_hard = self.is_notice_soft and not notice.soft
        if self.notice is None or becomes_hard or deadline < self.notice.deadline:
            self.notice = Deadline(notice.reason, deadline)
            self.is_notice_soft = notice.soft
            self._reporter.tell(NoticeReceived, round=register.round, patience=notice.seconds, reason=notice.reason)


def _updated(report: Report, news: WorkerNews, *, lasted: float, restart: Restart | None) -> Report:
    """Add news to the report of a member that has been in its round for ``lasted`` seconds.

    Workers that fail after the member was told to ``restart`` are not the cause, unless a failure is the reason.
    """
    lasted = round(lasted, 3)
    match news:
        case WorkersEnded(step, failure, advanced, final, stopped, allowed):
            if not report.failure and report.stall is None:  # else it keeps the time of the first trouble
                report = replace(report, lasted=lasted)
            if failure is not None and (final or restart in (None, Restart.FAILURE)):
                report = replace(_with_failure(report, failure, final=final), allowed=_storable_step(allowed))
            step = None if step is None else _storable_step(step)
            return replace(report, step=step, advanced=advanced, stopped=stopped or report.stopped)
        case WorkersStalled(stall, silent, just_ended):
            if restart is not None and not (stall and stall.places):
                return report
            stall = stall and _storable_stall(stall)
            return replace(report, stall=stall, silent=silent, just_ended=just_ended, lasted=lasted)
        case WorkersCounted(standstill, is_last):
            if restart is not None and not is_last:
                return report
            return replace(report, standstill=standstill and _storable_standstill(standstill))
        case WorkersPaced(seconds):
            return replace(report, pace=round(seconds, 6) if 0 < seconds < 1e9 else 0.0)
        case WorkersSaved(out_of_time=bool(out_of_time)):
            return replace(report, out_of_time=out_of_time)
        case WorkersSaved(seconds):
            return replace(report, time_to_save=min(seconds, 1e9)) if seconds else replace(report, saved=True)
        case CheckFailed(reason):
            return replace(report, unfit=report.unfit or storable(reason) or "?", stopped=True)


def _with_failure(report: Report, failure: WorkerFailure, *, final: bool) -> Report:
    """Keep the failure that says most; of equal ones, the first."""
    if not report.failure or failure.evidence > report.evidence:
        text, symptom = storable(failure.text) or "?", storable(failure.symptom, LONGEST_SYMPTOM)
        report = replace(report, failure=text, evidence=failure.evidence, symptom=symptom)
    return replace(report, final=final or report.final)


def storable(text: str, size: int = LONGEST_TEXT) -> str:
    """Make a text fit into a report: a record that cannot be written would take its node out of the run.

    Secrets are masked first, because half of one is not recognised.
    """
    return shortened(visible(mask_secrets(" ".join(text.split()))), size)


def _storable_stall(stall: Stall) -> Stall:
    places = merged(replace(place, where=storable(place.where, LONGEST_PLACE)) for place in stall.places)
    return replace(
        stall,
        step=_storable_step(stall.step),
        seconds=round(max(0.0, stall.seconds), 3),
        state=storable(stall.state, LONGEST_PLACE),
        places=tuple(places[:MOST_PLACES]),
    )


def _storable_standstill(standstill: Standstill) -> Standstill:
    """Keep the positions that say most. The first of each kind always fits, so the verdict on a hang stays the same."""
    kinds: dict[tuple[bool, bool], list[Position]] = {}
    for position in _merged_positions(map(_storable_position, standstill.positions)):
        may_wait = position.is_blocked or (position.mute and not position.works)
        kinds.setdefault((position.works, may_wait), []).append(position)
    firsts = [positions[0] for positions in kinds.values()]
    while sum(map(_size_of, firsts)) > STANDSTILL_SIZE:
        firsts = [replace(p, begun=dict([*p.begun.items()][:-1])) for p in firsts]
    kept = firsts
    for position in (position for kind in sorted(kinds) for position in kinds[kind][1:]):
        if sum(map(_size_of, [*kept, position])) <= STANDSTILL_SIZE:
            kept.append(position)
    return replace(standstill, seconds=round(max(0.0, standstill.seconds), 1), positions=tuple(kept))


def _storable_position(position: Position) -> Position:
    used_first = sorted(position.begun.items(), key=lambda item: not item[1])[:MOST_GROUPS]
    return replace(
        position,
        where=storable(position.where, LONGEST_PLACE),
        state=storable(position.state, 30),
        sign=storable(position.sign, 50),
        begun={storable(group, 16): _storable_step(count) for group, count in used_first},
    )


def _merged_positions(positions: Iterable[Position]) -> list[Position]:
    """Add up the workers that wait in the same place, and the others if their counts are equal too."""
    added: dict[object, Position] = {}
    for new in sorted(positions, key=lambda position: (not position.state, position.mute, position.rank)):
        key = (
            new.where,
            new.waits,
            new.works,
            new.loads,
            new.exited,
            new.mute,
            new.state,
            None if new.waits else tuple(new.begun.items()),
        )
        if old := added.get(key):
            begun = old.begun | {group: max(count, old.begun.get(group, 0)) for group, count in new.begun.items()}
            added[key] = replace(old, count=old.count + new.count, begun=dict([*begun.items()][:MOST_GROUPS]))
        else:
            added[key] = new
    return list(added.values())


def _size_of(position: Position) -> int:
    texts = "".join([position.where, position.state, position.sign, *position.begun])
    size = len(texts.encode()) + texts.count('"') + texts.count("\\")
    return POSITION_SIZE + size + sum(len(str(count)) + 4 for count in position.begun.values())


def _storable_step(step: int) -> int:
    return min(max(0, step), 2**53)
