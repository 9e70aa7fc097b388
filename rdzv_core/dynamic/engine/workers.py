"""What a member knows about the work of its round: the report for the leader, and notices (rules 17 to 19)."""

from __future__ import annotations

from dataclasses import replace
from typing import NamedTuple

from rdzv_core.dynamic.engine.clock import Clock
from rdzv_core.dynamic.engine.orders import WorkerNews, WorkersEnded, WorkersPaced, WorkersSaved, WorkersStalled
from rdzv_core.dynamic.engine.replica import GRACE
from rdzv_core.dynamic.engine.reporter import Reporter
from rdzv_core.dynamic.engine.stage import Stage
from rdzv_core.dynamic.machine.causes import FAILED
from rdzv_core.dynamic.machine.register import Register
from rdzv_core.dynamic.machine.report import (
    LONGEST_PLACE,
    LONGEST_TEXT,
    MOST_PLACES,
    Notice,
    Report,
    Stall,
    merged,
    shortened,
)
from rdzv_core.errors import visible
from rdzv_core.events import NoticeReceived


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
        report, self._unwritten, self.notice = self._unwritten, None, None
        return stage if report is None else stage.reports(report)

    def report(self, stage: Stage, news: WorkerNews | Notice, *, told: str | None) -> Stage:
        """Return ``stage`` with the news in its report. ``told`` is why the round must restart, if it must."""
        now, report = self._clock.monotonic(), self._unwritten or stage.own_report
        if isinstance(news, Notice):
            own = Deadline(storable(news.reason), now + news.seconds + GRACE)  # the leader's restart comes first
            if self.own_notice is not None and self.own_notice.deadline <= own.deadline:
                return stage
            self.own_notice, report = own, replace(report, notice=replace(news, reason=own.reason))
        else:
            report = _updated(report, news, lasted=now - self._began, told=told)
        # A failure cannot wait for the join: stopping the other workers of this node may take long.
        can_wait = isinstance(news, WorkersEnded) and report.failure == stage.own_report.failure
        self._unwritten = report if can_wait else None
        return stage if can_wait else stage.reports(report)

    def read_notice(self, register: Register | None) -> None:
        """Take the notice from the register of this node's round. A second one may shorten the time."""
        if register is None or (notice := register.notice) is None:
            return
        deadline = self._clock.monotonic() + notice.seconds
        if self.notice is None or deadline < self.notice.deadline:
            self.notice = Deadline(notice.reason, deadline)
            self._reporter.tell(NoticeReceived, round=register.round, patience=notice.seconds, reason=notice.reason)


def _updated(report: Report, news: WorkerNews, *, lasted: float, told: str | None) -> Report:
    """Add news to the report of a member that has been in its round for ``lasted`` seconds.

    Workers that fail after the member was ``told`` to restart are not the cause, unless a failure is the reason.
    """
    lasted = round(lasted, 3)
    match news:
        case WorkersEnded(step, failure, advanced):
            if not report.failure:
                lasted = lasted if report.stall is None else report.lasted  # the time of the first trouble
                counts = told is None or told.startswith(FAILED)
                report = replace(report, lasted=lasted, failure=storable(failure) if counts else "")
            return replace(report, step=None if step is None else _storable_step(step), advanced=advanced)
        case WorkersStalled(stall, silent):
            if told is not None and not (stall and stall.places):
                return report
            return replace(report, stall=stall and _storable_stall(stall), silent=silent, lasted=lasted)
        case WorkersPaced(seconds):
            return replace(report, pace=round(seconds, 6) if 0 < seconds < 1e9 else 0.0)
        case WorkersSaved():
            return replace(report, saved=True)


def storable(text: str, size: int = LONGEST_TEXT) -> str:
    """Make a text fit into a report: a record that cannot be written would take its node out of the run."""
    return shortened(visible(" ".join(text.split())), size)


def _storable_stall(stall: Stall) -> Stall:
    places = merged(replace(place, where=storable(place.where, LONGEST_PLACE)) for place in stall.places)
    return replace(
        stall,
        step=_storable_step(stall.step),
        seconds=round(max(0.0, stall.seconds), 3),
        state=storable(stall.state, LONGEST_PLACE),
        places=tuple(places[:MOST_PLACES]),
    )


def _storable_step(step: int) -> int:
    return min(max(0, step), 2**53)
