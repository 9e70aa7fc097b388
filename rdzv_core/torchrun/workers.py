"""Watches the workers of one round: reports to the rendezvous how they do, and passes a notice on to them."""

from __future__ import annotations

import json
import logging
import threading
import time
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

from rdzv_core.dynamic.machine.causes import FAILED, STALLED, Evidence, evidence
from rdzv_core.dynamic.runtime.handler import DynamicRendezvousHandler
from rdzv_core.text import mask_secrets
from rdzv_core.torchrun import processes, stacks
from rdzv_core.torchrun.agent import describe_exit, last_failure
from rdzv_core.torchrun.steps import StepTimes, furthest_step
from rdzv_core.worker.board import RECOUNTED, LauncherBoard, Notice, Sigterm, Slot

logger = logging.getLogger(__name__)

SUSPENDED_SECONDS = 5.0
"""If a check comes so much too late, the whole job was suspended, and its workers have not stalled."""

EARLY_SAVE_SECONDS = 1.0
"""A worker that hears of a notice from other workers may have saved so long before its own launcher knows of it."""

FAILURE_PATIENCE = 3.0
"""With ``max_node_failures``: seconds after another node's failure in which these workers may still fail too."""


@dataclass(slots=True, kw_only=True)
class EarlierRounds:
    """What the workers of a launcher have shown so far. The monitor of each round brings it up to date."""

    first_step: float | None = None
    """Where the last workers began."""
    first_steps_timeout: float = 0.0
    """See :attr:`StepTimes.first_steps_timeout`."""


class WorkerMonitor:
    """Watches the workers that torch's ``agent`` starts next.

    Raises:
        OSError: There is no memory to share with them.
    """

    def __init__(self, handler: DynamicRendezvousHandler, agent: Any, earlier: EarlierRounds) -> None:
        self._earlier = earlier
        self._handler = handler
        self._agent = agent
        self._group = agent.get_worker_group()
        self._board = LauncherBoard(handler.get_run_id(), self._group.spec.local_world_size)
        self._board.sigterm = Sigterm.MAY_BE_NOTICE if handler.options["leave_notice"] else Sigterm.ENDS
        self._steps = StepTimes(
            handler.options["stall_timeout"], self._group.spec.monitor_interval, earlier.first_steps_timeout
        )
        self._pids: dict[int, int] = {}
        """The living workers, by rank."""
        self._started: dict[int, int] = {}
        self._error_files: dict[int, str] = {}
        self._began_at = 0.0
        self._checked_at: float | None = None
        self._is_stalled = self._is_silent = self._has_saved = False
        self._saves_count_from = 0.0
        self._are_stopped = threading.Event()
        """From now on, the end of a worker is no failure."""

    def check(self, now: float) -> None:
        """Look at the workers. Call it whenever the agent has found them healthy."""
        if self._checked_at is None:
            self._began_at = now
            self._begin()
        elif self._handler.notice or now - self._checked_at > self._group.spec.monitor_interval + SUSPENDED_SECONDS:
            self._steps.excuse(now)
        self._checked_at = now
        self._pids = {rank: pid for rank, pid in self._pids.items() if processes.exists(pid)}
        slots = {rank: self._board.read(rank) for rank in self._pids}
        self._steps.see(slots)
        self._check_notice(slots, now)
        self._check_stall(now)
        if pace := self._steps.new_pace(now):
            self._handler.report_pace(pace)

    def collect_evidence(self) -> None:
        """The round must restart. Report errors and stacks, before any launcher stops its workers."""
        reason = self._handler.last_trouble
        if reason.startswith(FAILED):
            patience = FAILURE_PATIENCE if self._handler.options["max_node_failures"] else 0.0
            deadline = time.monotonic() + patience
            while not self._raised() and time.monotonic() < deadline and not self._are_stopped.wait(0.05):
                pass
            self._report_failure(self._raised())
        self._are_stopped.set()
        self._is_stalled |= self._is_silent and reason.startswith(STALLED)
        if self._is_stalled and self._pids:
            self._report_stacks()

    def note_sigterm(self, *, is_notice: bool) -> None:
        """The launcher got SIGTERM. Tell the workers that got it too whether they may go on."""
        if self._board.sigterm != Sigterm.ENDS:
            self._board.sigterm = Sigterm.IS_NOTICE if is_notice else Sigterm.ENDS

    def prepare_stop(self) -> None:
        """Kill the workers that may not react to the agent's SIGTERM: it would wait 30 s for them."""
        self._board.sigterm = Sigterm.ENDS
        if self._handler.options["stall_timeout"] is None:
            return
        for rank, pid in self._pids.items():
            if self._is_stalled or self._state_of(rank) == processes.STOPPED:
                logger.warning("Killing the worker of rank %d (process %d): it does not progress.", rank, pid)
                processes.kill(pid)
        if self._is_stalled and not self._handler.options["max_rounds_without_progress"]:
            logger.warning(
                "A stall costs none of --max-restarts, so a job that always hangs restarts for ever. "
                "Set max_rounds_without_progress to end such a job."
            )

    def report_end(self) -> None:
        """Say how far the workers got, and why they failed, after the agent has stopped them."""
        slots, before = self.slots(), self._earlier.first_step
        first = min((slot.first for slot in slots if slot.step >= 0), default=None)
        advanced = first == RECOUNTED or (None not in (first, before) and first != before)
        self._earlier.first_step = before if first is None else first
        self._handler.report_end(furthest_step(slots), last_failure(), advanced=advanced)
        for rank, wrapper in self._started.items():
            if self._handler.options["stall_timeout"] and processes.runs_in_session(
                pid := self._program(rank), wrapper
            ):
                logger.warning("Killing the worker of rank %d (process %d): it has outlived its round.", rank, pid)
                processes.kill(pid)

    def close(self) -> None:
        """Stop watching."""
        self._are_stopped.set()
        self._earlier.first_steps_timeout = self._steps.first_steps_timeout
        self._board.close()

    def _begin(self) -> None:
        if seconds := self._handler.options["leave_notice"]:
            logger.info("From now on, SIGTERM gives the workers %g s to save their work.", seconds)
        error_files = getattr(getattr(self._agent, "_pcontext", None), "error_files", {})
        for worker in self._group.workers:
            if isinstance(worker.id, int):  # other agents than torch's have other ids
                self._pids[worker.global_rank] = self._started[worker.global_rank] = worker.id
                self._error_files[worker.global_rank] = error_files.get(worker.local_rank, "")
        for about in self._started.items():
            threading.Thread(target=self._watch_exit, args=about, name="rdzv-worker", daemon=True).start()

    def _watch_exit(self, rank: int, pid: int) -> None:
        """Report a failure at once. The agent stops its other workers next, and their errors then mean nothing."""
        if status := processes.await_exit(pid):
            self._board.sigterm = Sigterm.ENDS
            error = recorded_error(self._error_files[rank])
            self._report_failure([describe_exit(rank, status) + (error and f" ({error})"), *self._raised()])

    def _raised(self) -> list[str]:
        """The failures of the workers that have recorded an exception. They may take long to exit."""
        errors = {rank: recorded_error(file) for rank, file in self._error_files.items()}
        return [f"rank {rank} raised an exception ({error})" for rank, error in errors.items() if error]

    def _report_failure(self, failures: list[str]) -> None:
        if failures and not self._are_stopped.is_set():
            self._handler.report_end(furthest_step(self.slots()), max(failures, key=evidence))
            self._are_stopped.set()

    def _report_stacks(self) -> None:
        stall = self._steps.hindmost(time.monotonic(), self._state_of)
        found = stacks.collect({rank: self._program(rank) for rank in self._pids})
        for rank, text in found.items():
            if text:
                logger.warning("The stacks of rank %d:\n%s", rank, text.rstrip())
            else:
                why = self._state_of(rank) or "does its program import rdzv_core.worker?"
                logger.warning("Rank %d gave no stack (%s).", rank, why)
        self._handler.report_stall(replace(stall, places=tuple(map(stacks.place_of, found, found.values()))))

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

    def _state_of(self, rank: int) -> str:
        return processes.odd_state(self._program(rank)) or processes.odd_state(self._pids[rank])

    def _program(self, rank: int) -> int:
        """The process that trains; 0 if it has not said so. The agent may only know a shell around it."""
        return int(self._board.read(rank).pid)

    def slots(self) -> list[Slot]:
        """What each worker has said last."""
        return [self._board.read(rank) for rank in range(self._group.spec.local_world_size)]


def recorded_error(file: str) -> str:
    """Return one line of the exception in a worker's error file; empty without one.

    If a later line shows a lost peer, or an exception that has led to this one does, it is that line.
    """
    with suppress(OSError, ValueError, TypeError, LookupError, AttributeError):
        recorded = json.loads(Path(file).read_bytes())["message"]
        text = f"{recorded['message']}\n{recorded.get('extraInfo', {}).get('py_callstack', '')}"
        lines = [mask_secrets(line)[:200] for line in text.splitlines() if line[:1].strip()]
        return next((line for line in lines if evidence(line) is Evidence.LOST_PEER), lines[0])
    return ""
