"""The end of a node's work: have its workers finished, and how has the job ended?"""

from __future__ import annotations

import logging
import math
import time
from collections.abc import Callable
from typing import Any

from torch.distributed.elastic.agent.server import RunResult, WorkerState

from rdzv_core.dynamic.runtime.handler import DynamicRendezvousHandler
from rdzv_core.errors import RendezvousError
from rdzv_core.torchrun.agent import wrap_method

logger = logging.getLogger(__name__)

SIGNAL_SECONDS = 0.5
"""With ``leave_notice``: a scheduler that signals all processes may reach the launcher so long after a worker."""

PAUSE = 0.02
"""Seconds between two looks at what the handler knows."""


class Finish:
    """How the workers of one round end well.

    Args:
        handler: The handler that has returned from the round.
        rank: This node's rank in it.
        got_sigterm: Returns whether the launcher got SIGTERM, and stays for its notice.
    """

    def __init__(self, handler: DynamicRendezvousHandler, rank: int, got_sigterm: Callable[[], bool]) -> None:
        self._handler = handler
        self._rank = rank
        self._got_sigterm = got_sigterm
        self.is_genuine: bool | None = None
        """Whether the workers have ended by themselves; None while they run."""
        self.failure: RendezvousError | None = None
        """Why the outcome cannot be learned."""
        self._deadline = math.inf
        self._notice_ends: float | None = None
        self._has_said_why = False

    def judge(self, *, has_ranks: bool = True) -> bool:
        """All workers have exited with 0. Tell the others if they have finished, and return whether they have."""
        if self.is_genuine is not None:
            return self.is_genuine
        if self._handler.options["leave_notice"] and not self._got_sigterm():
            time.sleep(SIGNAL_SECONDS)
        self.is_genuine = has_ranks and not self._is_disturbed
        if self.is_genuine:
            self._handler.finish()
            if (seconds := self._handler.options["finish_timeout"]) is not None:
                self._deadline = time.monotonic() + seconds
        else:
            logger.warning("The workers exited with 0 after a signal, a notice or a loss, so they have not finished.")
            self._handler.report_saved()  # nobody needs to wait for them
        return self.is_genuine

    @property
    def _is_disturbed(self) -> bool:
        return self._got_sigterm() or not self._handler.may_finish

    @property
    def must_restart(self) -> bool:
        """The workers have given up, and nothing else will restart the round any more."""
        return self.is_genuine is False and not self._is_disturbed

    def waits(self) -> bool:
        """Return whether this launcher stays for the outcome of the job."""
        try:
            self._handler.num_nodes_waiting()  # raises when the store has been away for too long
        except RendezvousError as error:
            self.failure = error
        if self._handler.outcome is not None or self.failure is not None or not self.is_genuine:
            return False
        now = time.monotonic()
        if self._got_sigterm() and self._notice_ends is None:
            self._notice_ends = now + self._handler.options["leave_notice"]
        if self._notice_ends is not None and now >= self._notice_ends:
            return False
        if now < self._deadline:
            return True
        is_needed = self._rank == 0 and self._handler.released is None
        if is_needed and not self._has_said_why:
            self._has_said_why = True
            logger.info("finish_timeout is over, but this node stays: it is rank 0, and others use its store.")
        return is_needed

    def wait(self) -> None:
        """Stay for the outcome of the job."""
        while self.waits():
            time.sleep(PAUSE)


def doubt_success(agent: Any, is_finished: Callable[[], bool]) -> None:
    """Let ``agent`` ask whether workers that have exited with 0 have finished.

    If they have not, they count as healthy until the round restarts: torch's agent cannot return from a success.
    """
    has_given_up = None

    def monitor_workers(monitor: Callable[[Any], Any], group: Any) -> Any:
        nonlocal has_given_up
        if group.workers is not has_given_up:  # each round has a new list
            result = monitor(group)
            if result.state != WorkerState.SUCCEEDED or is_finished():
                return result
            has_given_up = group.workers
        return RunResult(state=WorkerState.HEALTHY)

    wrap_method(agent, "_monitor_workers", monitor_workers)
