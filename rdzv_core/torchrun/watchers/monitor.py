"""Reads what the workers of one round say: reports their progress to the rendezvous, and passes a notice on to them."""

from __future__ import annotations

import logging
import os
import time
from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from typing import Any

from rdzv_core.dynamic.door import DynamicRendezvousHandler, Restart, WorkerFailure, WorkersEnded
from rdzv_core.events import StartedOver, TrainingChanged
from rdzv_core.torchrun.proc import processes, stacks
from rdzv_core.torchrun.watchers.downtime import Downtime
from rdzv_core.torchrun.watchers.furthest_step import Reached
from rdzv_core.torchrun.watchers.hangs import Counting
from rdzv_core.torchrun.watchers.stalls import StepTimes, furthest_step
from rdzv_core.worker.board import RAISED, RECOUNTED, LauncherBoard, Notice, Sigterm, Slot
from rdzv_core.worker.remarks import LauncherRemarks, Remark
from rdzv_core.worker.samples import LauncherSamples, Request

logger = logging.getLogger(__name__)

SUSPENDED_SECONDS = 5.0
"""If a check comes so much too late, the whole job was suspended, and its workers have not stalled."""

EARLY_SAVE_SECONDS = 1.0
"""A worker that hears of a notice from other workers may have saved so long before its own launcher knows of it."""

START_SECONDS, IMPORT_SECONDS = 15.0, 300.0
"""Workers get at least so long to start, before a warning says that a timeout has no effect on them. One that is ready
to count gets the longer time."""

LONGEST_PATIENCE = 10.0
"""See :attr:`Request.patience`. It is at most half of a timeout."""


@dataclass(slots=True, kw_only=True)
class EarlierRounds:
    """What the workers of a launcher have shown so far. The monitor of each round brings it up to date."""

    first_step: float | None = None
    """Where the last workers began."""
    first_steps_timeout: float = 0.0
    """See :attr:`StepTimes.first_steps_timeout`."""
    downtime: Downtime = field(default_factory=Downtime)
    reached: Reached = field(default_factory=Reached)
    left_out: int = 0
    """Samples that the training has left out, as the last workers that trained have said."""
    has_counted: bool = False
    settled: set[str] = field(default_factory=set)
    """The timeouts that have had an effect, or of which the log has said that they have none."""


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
        self._remarks = LauncherRemarks(handler.get_run_id())
        self._remark: Remark | None = None
        self._steps = StepTimes(
            handler.options["stall_timeout"], self._group.spec.monitor_interval, earlier.first_steps_timeout
        )
        self._samples = _share_samples(handler, self._group.spec.local_world_size)
        read_sample = self._samples.read if self._samples else lambda _: None
        self._counting = Counting(handler.options["hang_timeout"], read_sample)
        self._pids: dict[int, int] = {}
        """The workers that are at work, by rank."""
        self._began_at, self._start_seconds = 0.0, START_SECONDS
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
            self._counting.excuse(now)
        self._checked_at = now
        self._pids = {rank: pid for rank, pid in self._pids.items() if self._is_at_work(rank)}
        slots = {rank: self._board.read(rank) for rank in self._pids}
        self._steps.see(slots)
        self._check_notice(slots, now)
        self._check_stall(now)
        if self._counting.has_news(slots, now, self._state_of):
            self._handler.report_standstill(self._counting.reported)
        self._check_stall_timeout(is_due=self._is_silent and now - self._began_at > START_SECONDS)
        self._check_hang_timeout(now - self._began_at)
        if pace := self._steps.new_pace(now):
            self._handler.report_pace(pace)
        if (seconds := self._earlier.downtime.end(self.slots())) is not None:
            self._handler.report_resumed(self._group.group_rank, seconds)
        self._check_training()

    def report_stacks(self) -> None:
        """If the workers have stalled, report where they are. Call it before any launcher stops its workers."""
        may_hang = self._is_silent or self._counting.reported is not None
        is_stalled = self._is_stalled or (may_hang and self._handler.news.restart is Restart.STALL)
        if not is_stalled or not self._pids or self._has_reported_stacks:
            return
        self._has_reported_stacks = True
        if self._counting.reported is not None and not self._is_stalled:
            logger.warning(
                "The job hangs: no collective of this node has begun or ended for %.0f s, and no rank shows a sign of "
                "work. If that was a healthy pause, raise hang_timeout.",
                self._counting.reported.seconds,
            )
        stall = self._steps.hindmost(time.monotonic(), self._state_of)
        slots = {rank: self._board.read(rank) for rank in self._pids}
        standstill = self._counting.at_stall(slots, time.monotonic(), self._state_of)
        found = stacks.collect({rank: self._program(rank) for rank in self._pids})
        for rank, text in found.items():
            if text:
                logger.warning("The stacks of rank %d:\n%s", rank, text.rstrip())
            else:
                why = self._state_of(rank) or "does its program import rdzv_core.worker?"
                logger.warning("Rank %d gave no stack (%s).", rank, why)
        places = {rank: stacks.place_of(rank, text) for rank, text in found.items()}
        if standstill is not None:
            where = {rank: place.where for rank, place in places.items()}
            positions = tuple(replace(p, where=where.get(p.rank) or p.where) for p in standstill.positions)
            self._handler.report_standstill(replace(standstill, positions=positions), is_last=True)
        self._handler.report_stall(replace(stall, places=tuple(places.values())))

    def note_finish(self) -> None:
        """The workers have finished. Say so if ``stall_timeout`` had no effect. Returns late after a standstill."""
        if seconds := self._counting.finish(time.monotonic()):
            self._handler.report_standstill(None)
            time.sleep(seconds)
        self._check_stall_timeout(is_due=True)
        self._check_training()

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
        self._check_stall_timeout(is_due=any(slot.at for slot in self.slots()))  # a later round may start slowly
        self._check_training()
        self._earlier.reached.end(self._handler.round, self.slots())
        self._remarks.close()
        self._board.close()
        if self._samples is not None:
            self._samples.close()

    def _begin(self) -> None:
        if seconds := self._handler.options["leave_notice"]:
            logger.info("From now on, SIGTERM gives the workers %g s to save their work.", seconds)
        # Other agents than torch's have other ids.
        self._pids = {worker.global_rank: worker.id for worker in self._group.workers if isinstance(worker.id, int)}

    def _check_training(self) -> None:
        """Say if the restart has spoilt it."""
        reached, rank, slots = self._earlier.reached, self._group.group_rank or 0, self.slots()
        if (step := reached.first_step_again(self._handler.round, slots)) is not None:
            far = reached.furthest
            self._handler.report_event(StartedOver, rank=rank, step=step, last_round=far.round, reached=far.step)
        if (remark := self._remarks.read()) is not None and remark != self._remark:
            self._remark, self._earlier.left_out = remark, remark.left_out
            self._handler.report_event(TrainingChanged, rank=rank, reason=remark.text, left_out=remark.left_out)
        elif self._remark is None and any(slot.calls for slot in slots):  # this resume may be the right one
            self._earlier.left_out = 0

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

    def _check_hang_timeout(self, seconds: float) -> None:
        """Say once if it cannot work with this program, which has run for so many seconds."""
        timeout, settled = self._handler.options["hang_timeout"], self._earlier.settled
        if not timeout or "hang_timeout" in settled:
            return
        if self._counting.has_samples:
            self._earlier.has_counted = True
        if ranks := self._counting.unreadable:
            settled.add("hang_timeout")
            logger.error(
                "Option 'hang_timeout' cannot work: the torch of rank %d does not tell which collectives are "
                "complete. torch 2.6 does so only for NCCL. Use a newer torch, or stall_timeout.",
                ranks[0],
            )
        elif not self._earlier.has_counted and self._pids and seconds > max(timeout, self._start_seconds):
            if self._start_seconds < IMPORT_SECONDS and all(map(self._is_ready_to_count, self._pids)):
                self._start_seconds = IMPORT_SECONDS
                return
            settled.add("hang_timeout")
            logger.warning(
                "Option 'hang_timeout' has no effect so far: after %.0f s, no worker of this node counts collectives. "
                "They begin after init_process_group(). If that is over, a wrapper has replaced PYTHONPATH, or is "
                "itself written in Python. Then import rdzv_core.worker in the program.",
                seconds,
            )

    def _is_ready_to_count(self, rank: int) -> bool:
        """It has imported ``rdzv_core.worker``, and is no wrapper around another process."""
        return bool(pid := self._program(rank)) and processes.with_descendants([pid]) == {pid}

    def _check_stall_timeout(self, *, is_due: bool) -> None:
        """Say once if no worker has called, although that ``is_due``."""
        settled = self._earlier.settled
        if not is_due or not self._handler.options["stall_timeout"] or "stall_timeout" in settled:
            return
        settled.add("stall_timeout")
        if not any(slot.at for slot in self.slots()):
            logger.warning(
                "Option 'stall_timeout' has no effect so far: no worker of this node has called "
                "rdzv_core.worker.progress(). For a program without such calls, set hang_timeout."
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


def _share_samples(handler: DynamicRendezvousHandler, workers: int) -> LauncherSamples | None:
    """Ask the workers for samples, if a timeout needs them."""
    timeouts = handler.options["hang_timeout"], handler.options["stall_timeout"]
    if not any(timeouts):
        return None
    patience = min([LONGEST_PATIENCE, *(timeout / 2 for timeout in timeouts if timeout and timeout != "auto")])
    return LauncherSamples(handler.get_run_id(), workers, Request(patience, os.getpid(), bool(timeouts[0])))
