"""How a launcher leaves its run, and which error or status ends it."""

from __future__ import annotations

import logging
from collections.abc import Callable

from torch.distributed.elastic.multiprocessing import SignalException
from torch.distributed.elastic.multiprocessing.errors import ChildFailedError

from rdzv_core.errors import RendezvousClosedError, RendezvousError, RendezvousVetoError
from rdzv_core.events import LeaveKind
from rdzv_core.text import some
from rdzv_engine.for_launcher import DynamicRendezvousHandler, WorkerFailure
from rdzv_launcher.log import log_of
from rdzv_launcher.private_torch import agent
from rdzv_launcher.private_torch.torch_errors import ending_with, last_line, log_last_line, with_last_line
from rdzv_launcher.rules.status import LauncherResult, exit_status
from rdzv_launcher.rules.supervise import Ending, Exit, Work
from rdzv_launcher.supervisor.preemption import TERMINATED, terminated
from rdzv_launcher.supervisor.supervision import Supervision

logger = logging.getLogger("rdzv_core.torchrun")

SHUTDOWN_SECONDS = 1.0
"""Seconds for closing, and again for leaving, when a launcher ends."""


def ending(error: BaseException | None, workers: str | None = None) -> tuple[str | None, str]:
    """Tell why torch calls ``shutdown()``: it gives no reason.

    Args:
        error: The exception that ends the launcher.
        workers: The state of the agent's workers, such as ``FAILED``; None without an agent.

    Returns:
        What this node reports of its work, None if it only leaves; and the reason.
    """
    if isinstance(error, ChildFailedError) or (error is None and workers in ("FAILED", "UNHEALTHY")):
        return "failed", "its workers have failed, and no restart was left"
    if error is None and workers == "SUCCEEDED":
        return "success", "the workers have finished"
    if error is None and workers is None:
        return "ended", "shutdown() was called"
    if error is None:
        return None, "its launcher has ended"
    if isinstance(error, KeyboardInterrupt | SignalException):
        return None, "its launcher was interrupted"
    if isinstance(error, SystemExit):
        return None, f"its launcher exits with status {error.code}"
    return None, f"its launcher failed: {type(error).__name__}"


def leave_at_signal(handler: DynamicRendezvousHandler, reason: str, kind: LeaveKind) -> None:
    """Ask the node to leave. Safe in a signal handler."""
    log_of(handler).is_interrupted |= kind == "interrupted" and handler.outcome is None and not handler.news.is_failing
    handler.post_leave(reason, kind=kind)


class Leaving:
    """The end of one launcher. It calls ``before`` each time that the node leaves."""

    def __init__(self, handler: DynamicRendezvousHandler, before: Callable[[], None]) -> None:
        self._handler, self._before = handler, before
        self._has_failed = False

    def leave(
        self, outcome: str | None, reason: str, *, kind: LeaveKind = "other", timeout: float | None = SHUTDOWN_SECONDS
    ) -> bool:
        """Leave, and with an ``outcome`` end the job. Return whether the store has heard that. Never raises."""
        self._before()
        try:
            if outcome is None:
                was_heard = self._handler.leave(reason, SHUTDOWN_SECONDS, kind=kind)
            else:
                was_heard = self._handler.end(outcome, reason, timeout=timeout, kind=kind)
        except Exception:
            logger.exception("Could not leave the rendezvous: the others notice after the keep-alive TTL.")
            was_heard = False
        if not was_heard:
            log_of(self._handler).leave_unheard(reason)
        return was_heard

    def after_sigterm(self) -> BaseException:
        """Leave, and return what ends the launcher."""
        self.leave(None, TERMINATED, kind="preempted")
        return terminated()

    def after_failure(self, error: BaseException | None, failure: WorkerFailure | None, reason: str) -> bool:
        """The agent has returned the failure of its workers. Close the run, if the leader has not."""
        if failure is not None:
            reason = f"the workers on {self._handler.local_addr} failed: {failure.text}; no restart was left"
        was_heard = self.leave("failed", reason)
        if self._has_failed:  # before torch 2.8, the agent calls shutdown() too
            return was_heard
        self._has_failed, line = True, last_line(self._handler, reason)
        if error is not None:
            log_last_line(with_last_line(error, line))
            return was_heard
        logger.error("%s", line)
        if agent.final_state() == "UNHEALTHY" and agent.under_the_launcher():
            # torch would return 0 for a worker that is stuck.
            raise SystemExit(exit_status("failed", LauncherResult.FAILED))
        return was_heard

    def as_ordered(self, supervision: Supervision, order: Exit) -> BaseException | None:
        """Leave, and return what ends the launcher; None if the job has succeeded meanwhile."""
        run = self._handler.get_run_id()
        is_done = supervision.state.work is Work.FINISHED
        unfinished = f"The workers of this node have finished, but run '{run}' has not succeeded"
        error: RendezvousError
        if order.ending is Ending.SIGTERM:
            return self.after_sigterm()
        if order.ending is Ending.OUTCOME:
            return self._after_outcome(order, unfinished if is_done else "")
        if order.ending is Ending.FINISH_TIMEOUT:
            self.leave("success", order.ending.value, kind="finish_timeout", timeout=None)
            if self._handler.outcome == "success":
                return None
            error = RendezvousClosedError(f"{unfinished}: others still work, and finish_timeout is over.")
        elif order.ending is Ending.UNKILLABLE and supervision.workers is not None:
            pids = some([str(pid) for pid in supervision.workers.abandon()], 8)
            self.leave(None, order.ending.value, kind="unfit")
            error = RendezvousVetoError(
                f"SIGKILL has not ended these processes of the workers: {pids}. They may hold a GPU, so this node has "
                f"left run '{run}'. Check the kernel's log, and restart the host."
            )
        else:
            self.leave(None, order.ending.value)
            error = supervision.store_error or RendezvousError(f"This node has left run '{run}': {order.ending.value}.")
        return ending_with(order.status, error)

    def _after_outcome(self, order: Exit, unfinished: str) -> BaseException:
        """Say why the launcher exits, and then leave: the line that sums up is the last."""
        run, news = self._handler.get_run_id(), self._handler.news
        if unfinished:
            error = RendezvousClosedError(f"{unfinished}: {news.reason}.")
        else:
            error = news.closed_error(run, self._handler.options["closed_ttl"])
        ending = ending_with(order.status, error, last_line(self._handler))
        self.leave(None, order.ending.value)
        return ending
