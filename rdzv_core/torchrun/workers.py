"""Watches the workers of one round: reports to the rendezvous how they do, and passes a notice on to them."""

from __future__ import annotations

import json
import logging
import threading
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any

from rdzv_core.dynamic.runtime.handler import DynamicRendezvousHandler
from rdzv_core.torchrun import processes
from rdzv_core.torchrun.agent import describe_exit, last_failure
from rdzv_core.torchrun.steps import StepTimes, furthest_step
from rdzv_core.worker.board import LauncherBoard, Notice, Slot

logger = logging.getLogger(__name__)

SUSPENDED_SECONDS = 5.0
"""If a check comes so much too late, the whole job was suspended, and its workers have not stalled."""

EARLY_SAVE_SECONDS = 1.0
"""A worker that hears of a notice from other workers may have saved so long before its own launcher knows of it."""


class WorkerMonitor:
    """Watches the workers that torch's ``agent`` starts next.

    Raises:
        OSError: There is no memory to share with them.
    """

    def __init__(self, handler: DynamicRendezvousHandler, agent: Any) -> None:
        self._handler = handler
        self._agent = agent
        self._group = agent.get_worker_group()
        self._board = LauncherBoard(handler.get_run_id(), self._group.spec.local_world_size)
        self._steps = StepTimes(handler.options["stall_timeout"], self._group.spec.monitor_interval)
        self._pids: dict[int, int] = {}
        """The living workers, by rank."""
        self._checked_at: float | None = None
        self._is_stalled = self._has_saved = False
        self._saves_count_from = 0.0
        self._are_stopped = threading.Event()
        """From now on, the end of a worker is no failure."""

    def check(self, now: float) -> None:
        """Look at the workers. Call it whenever the agent has found them healthy."""
        if self._checked_at is None:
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

    def prepare_stop(self) -> None:
        """Kill the workers that may not react to the agent's SIGTERM: it would wait 30 s for them."""
        self._are_stopped.set()
        if self._handler.options["stall_timeout"] is None:
            return
        for rank, pid in self._pids.items():
            if self._is_stalled or self._state_of(rank) == processes.STOPPED:
                logger.warning("Killing the worker of rank %d (process %d): it does not progress.", rank, pid)
                processes.kill(pid)

    def report_end(self) -> None:
        """Say how far the workers got, and why they failed, after the agent has stopped them."""
        self._handler.report_end(self._furthest_step(), last_failure())

    def close(self) -> None:
        """Stop watching."""
        self._are_stopped.set()
        self._board.close()

    def _begin(self) -> None:
        if seconds := self._handler.options["leave_notice"]:
            logger.info("From now on, SIGTERM gives the workers %g s to save their work.", seconds)
        error_files = getattr(getattr(self._agent, "_pcontext", None), "error_files", {})
        for worker in self._group.workers:
            if isinstance(worker.id, int):  # other agents than torch's have other ids
                self._pids[worker.global_rank] = worker.id
                about = worker.global_rank, worker.id, error_files.get(worker.local_rank, "")
                threading.Thread(target=self._report_failure, args=about, name="rdzv-worker", daemon=True).start()

    def _report_failure(self, rank: int, pid: int, error_file: str) -> None:
        """Report a failure at once. The agent first stops its other workers, and by then those of all nodes fail."""
        status, recorded = processes.await_exit(pid), None
        with suppress(OSError, ValueError):
            recorded = json.loads(Path(error_file).read_bytes())
        if status and not self._are_stopped.is_set():
            self._handler.report_end(self._furthest_step(), describe_exit(rank, status, recorded))
            self._are_stopped.set()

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
        if (stall is not None) == self._is_stalled:
            return
        self._is_stalled = stall is not None
        self._handler.report_stall(stall)
        if stall is None:
            logger.info("The workers of this node no longer count as stalled.")
            return
        logger.warning(
            "No worker of this node progresses: rank %d has been at step %s for %.0f s%s. The job restarts if all "
            "nodes stall.",
            stall.rank,
            f"{stall.step:,}",
            stall.seconds,
            stall.state and f" ({stall.state})",
        )

    def _state_of(self, rank: int) -> str:
        return processes.odd_state(int(self._board.read(rank).pid)) or processes.odd_state(self._pids[rank])

    def _furthest_step(self) -> int | None:
        return furthest_step(map(self._board.read, range(self._group.spec.local_world_size)))
