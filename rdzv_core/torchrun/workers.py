"""Reads what the workers of one round say: reports their progress to the rendezvous, and passes a notice on to them."""

from __future__ import annotations

import logging
import time
from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from typing import Any

from rdzv_core.dynamic.engine.orders import WorkersEnded
from rdzv_core.dynamic.machine.register import Restart
from rdzv_core.dynamic.machine.report import WorkerFailure
from rdzv_core.dynamic.runtime.handler import DynamicRendezvousHandler
from rdzv_core.torchrun import processes, stacks
from rdzv_core.torchrun.downtime import Downtime
from rdzv_core.torchrun.steps import StepTimes, furthest_step
from rdzv_core.worker.board import RAISED, RECOUNTED, LauncherBoard, Notice, Sigterm, Slot

logger = logging.getLogger(__name__)

SUSPENDED_SECONDS = 5.0
"""If a check comes so much too late, the whole job was suspended, and its workers have not stalled."""

EARLY_SAVE_SECONDS = 1.0
"""A worker that hears of a notice from other workers may have saved so long before its own launcher knows of it."""


@dataclass(slots=True, kw_only=True)
class EarlierRounds:
    """What the workers of a launcher have shown so far. The monitor of each round brings it up to date."""

    first_step: float | None = None
    """Where the last workers began."""
    first_steps_timeout: float = 0.0
    """See :attr:`StepTimes.first_steps_timeout`."""
    downtime: Downtime = field(default_factory=Downtime)


class WorkerMonitor:
    """Watches the workers that torch's ``agent`` starts next.

    Raises:
        OSError: There is no memory to share with them.
    """

    def __init__(self, handler: DynamicRendezvousHandler, agent: Any, earlier: EarlierRounds) -> None:
        self._earlier = earlier
        self._handler = handler
        self._group = agent.get_worker_group()
        self._board = LauncherBoard(handler.get_run_id(), self._group.spec.local_world_size)
        self._board.sigterm = Sigterm.MAY_BE_NOTICE if handler.options["leave_notice"] else Sigterm.ENDS
        self._steps = StepTimes(
            handler.options["stall_timeout"], self._group.spec.monitor_interval, earlier.first_steps_timeout
        )
        self._pids: dict[int, int] = {}
        """The workers that are at work, by rank."""
        self._began_at = 0.0
        self._checked_at: float | None = None
        self._is_stalled = self._is_silent = self._has_saved = self._has_reported_stacks = False
        self._saves_count_from = 0.0

    def check(self, now: float) -> None:
        """Look at the workers. Call it regularly while they run."""
        if self._checked_at is None:
            self._began_at = now
            self._begin()
        elif self._handler.notice or now - self._checked_at > self._group.spec.monitor_interval + SUSPENDED_SECONDS:
            self._steps.excuse(now)
        self._checked_at = now
        self._pids = {rank: pid for rank, pid in self._pids.items() if self._is_at_work(rank)}
        slots = {rank: self._board.read(rank) for rank in self._pids}
        self._steps.see(slots)
        self._check_notice(slots, now)
        self._check_stall(now)
        if pace := self._steps.new_pace(now):
            self._handler.report_pace(pace)
        if (seconds := self._earlier.downtime.end(self.slots())) is not None:
            self._handler.report_resumed(self._group.group_rank, seconds)

    def report_stacks(self) -> None:
        """If the workers have stalled, report where they are. Call it before any launcher stops its workers."""
        self._is_stalled |= self._is_silent and self._handler.news.restart is Restart.STALL
        if not self._is_stalled or not self._pids or self._has_reported_stacks:
            return
        self._has_reported_stacks = True
        stall = self._steps.hindmost(time.monotonic(), self._state_of)
        found = stacks.collect({rank: self._program(rank) for rank in self._pids})
        for rank, text in found.items():
            if text:
                logger.warning("The stacks of rank %d:\n%s", rank, text.rstrip())
            else:
                why = self._state_of(rank) or "does its program import rdzv_core.worker?"
                logger.warning("Rank %d gave no stack (%s).", rank, why)
        self._handler.report_stall(replace(stall, places=tuple(map(stacks.place_of, found, found.values()))))

    def note_sigterm(self, *, is_notice: bool) -> None:
        """The launcher got SIGTERM. Tell the workers that got it too whether they may go on."""
        if self._board.sigterm != Sigterm.ENDS:
            self._board.sigterm = Sigterm.IS_NOTICE if is_notice else Sigterm.ENDS

    def allow_sigterm(self) -> None:
        """The launcher is about to stop the workers, so they must not take SIGTERM for a notice."""
        self._board.sigterm = Sigterm.ENDS

    def report_end(self, failure: WorkerFailure | None) -> None:
        """Before the next join: say how far the workers got."""
        slots, before = self.slots(), self._earlier.first_step
        first = min((slot.first for slot in slots if slot.step >= 0), default=None)
        advanced = first == RECOUNTED or (None not in (first, before) and first != before)
        self._earlier.first_step = before if first is None else first
        self._earlier.downtime.begin(slots)
        self._handler.report_workers(WorkersEnded(furthest_step(slots), failure, advanced))

    def close(self) -> None:
        """Stop watching."""
        self._earlier.first_steps_timeout = self._steps.first_steps_timeout
        self._board.close()

    def _begin(self) -> None:
        if seconds := self._handler.options["leave_notice"]:
            logger.info("From now on, SIGTERM gives the workers %g s to save their work.", seconds)
        # Other agents than torch's have other ids.
        self._pids = {worker.global_rank: worker.id for worker in self._group.workers if isinstance(worker.id, int)}

    def _check_notice(self, slots: Mapping[int, Slot], now: float) -> None:
        notice = self._handler.notice
        if notice is None:
            self._saves_count_from = now - EARLY_SAVE_SECONDS
        if notice is None or self._has_saved:
            return
        self._board.post(Notice(notice.reason, notice.deadline))
        if slots and all(slot.saved > self._saves_count_from for slot in slots.values()):
            logger.info("The workers of this node have saved their work.")
            self._has_saved = True
            self._handler.report_saved()

    def _check_stall(self, now: float) -> None:
        stall = self._steps.stall(now, self._state_of)
        was_stalled, was_silent = self._is_stalled, self._is_silent
        self._is_stalled, self._is_silent = stall is not None, self._steps.is_silent(now - self._began_at)
        if (self._is_stalled, self._is_silent) != (was_stalled, was_silent):
            self._handler.report_stall(stall, silent=self._is_silent)
        if self._is_stalled == was_stalled:
            return
        if stall is None:
            logger.info("The workers of this node no longer count as stalled.")
            return
        logger.warning(
            "No worker of this node progresses: rank %d has been at step %s for %.0f s%s. The job restarts if no "
            "node progresses.",
            stall.rank,
            f"{stall.step:,}",
            stall.seconds,
            stall.state and f" ({stall.state})",
        )

    def _is_at_work(self, rank: int) -> bool:
        """A worker that hangs after its exception has failed, and not stalled."""
        return processes.is_alive(self._pids[rank]) and self._board.read(rank).pause != RAISED

    def _state_of(self, rank: int) -> str:
        return processes.odd_state(self._program(rank)) or processes.odd_state(self._pids[rank])

    def _program(self, rank: int) -> int:
        """The process that trains; 0 if it has not said so. The agent may only know a shell around it."""
        return int(self._board.read(rank).pid)

    def slot(self, rank: int) -> Slot:
        """What a worker has said last."""
        return self._board.read(rank)

    def slots(self) -> list[Slot]:
        """What each worker has said last."""
        return [self._board.read(rank) for rank in range(self._group.spec.local_world_size)]

    def furthest_step(self) -> int | None:
        """The highest step that a worker has said."""
        return furthest_step(self.slots())
