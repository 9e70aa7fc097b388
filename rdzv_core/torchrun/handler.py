"""The handler that torch's agent uses."""

from __future__ import annotations

import logging
import os
import signal
import sys
import threading
import time
from collections.abc import Callable
from contextlib import ExitStack
from functools import partial
from typing import Any

from torch.distributed.elastic.agent.server import SimpleElasticAgent
from torch.distributed.elastic.multiprocessing import SignalException
from torch.distributed.elastic.multiprocessing.errors import ChildFailedError
from torch.distributed.elastic.rendezvous import api as torch_api

from rdzv_core.api import Observers, RendezvousInfo
from rdzv_core.dynamic.machine.reach import UNREACHABLE
from rdzv_core.dynamic.machine.record import JOB_ATTRIBUTE
from rdzv_core.dynamic.runtime.handler import DynamicRendezvousHandler
from rdzv_core.errors import RendezvousClosedError, RendezvousError, RendezvousTimeoutError
from rdzv_core.events import Event, NodeSpare
from rdzv_core.torchrun import agent, assumptions
from rdzv_core.torchrun.arguments import check_without_agent, tag_job, warn_of_idle_spare
from rdzv_core.torchrun.arrival import all_arrive
from rdzv_core.torchrun.departure import await_all_told
from rdzv_core.torchrun.downtime import Downtime
from rdzv_core.torchrun.environment import pass_variables
from rdzv_core.torchrun.failures import ending_with, torch_errors
from rdzv_core.torchrun.finish import Finish, doubt_success
from rdzv_core.torchrun.notice_command import watch_command
from rdzv_core.torchrun.signals import LeaveSignals
from rdzv_core.torchrun.status import Part, exit_status
from rdzv_core.torchrun.store import AgentStore
from rdzv_core.torchrun.warm import warm_workers
from rdzv_core.torchrun.workers import EarlierRounds, WorkerMonitor

logger = logging.getLogger(__name__)

SHUTDOWN_SECONDS = 1.0
"""Seconds for closing, and again for leaving, when a launcher ends."""

LAST_ARRIVAL_SECONDS = 3.0
"""Seconds for the members to reach the store of a round that completes just before the join times out."""

COMMAND_NOTICE = 30.0
"""Seconds of notice after ``notice_command`` if ``leave_notice`` is not set: the shortest that large clouds give."""

ECHO_SECONDS = 1.0
"""A second SIGTERM within this time is the same one: Slurm and ``timeout`` send it more than once."""

TERMINATED = "its launcher got SIGTERM"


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


class TorchrunHandler(torch_api.RendezvousHandler):  # type: ignore[misc] # torch has no types here
    """Our handler, with torch's interface.

    Args:
        handler: Our handler.
        name: The name given as ``--rdzv-backend``; torch checks ``get_backend()``.
        has_default_id: The user gave no run id, so another job may have the same.
        clock: Monotonic seconds.
    """

    def __init__(
        self,
        handler: DynamicRendezvousHandler,
        name: str,
        *,
        has_default_id: bool = False,
        clock: Callable[[], float] = time.monotonic,
    ) -> None:
        self._handler = handler
        self._name = name
        self._has_default_id = has_default_id
        self._clock = clock
        self._signals = LeaveSignals(handler.post_leave, self._take_sigterm)
        self._store: AgentStore | None = None
        self._world = 0
        self._agent: Any = None
        self._workers: WorkerMonitor | None = None
        self._earlier = EarlierRounds()
        self._downtime = Downtime()
        self._callers_error = sys.exc_info()[1]
        """A program may start a job in an ``except`` block. That exception says nothing about the job."""
        self._finish: Finish | None = None
        self._sigterm_at: float | None = None
        self._command: threading.Thread | None = None
        self._standbys = ExitStack()
        self._has_ended = threading.Event()
        self._was_spare = threading.Event()
        handler.observe(Observers(events=partial(_note_spare, self._was_spare)))
        handler.observe(Observers(events=self._downtime.note))

    def get_backend(self) -> str:
        """Return the name given as ``--rdzv-backend``."""
        return self._name

    def get_run_id(self) -> str:
        """Return the id of the run."""
        return self._handler.get_run_id()

    @property
    def use_agent_store(self) -> bool:
        """Whether workers use the agents' store."""
        return self._handler.use_agent_store

    def next_rendezvous(self) -> Any:
        """Wait for a round with this node; see :meth:`DynamicRendezvousHandler.next_rendezvous`."""
        self._signals.wrap()
        self._callers_error = sys.exc_info()[1]
        self._serve(agent.calling_agent())
        if self._workers is not None:
            self._workers.report_end()
            self._downtime.begin(self._workers.slots())
        self._forget_workers()
        if self._got_sigterm():
            self._handler.leave(TERMINATED)
            raise _terminated()
        self._start_notice_command()
        with self._signals.handle_unhandled(), torch_errors(self._handler):
            try:
                info = self._join_until_all_arrive()
            except BaseException:
                self._handler.abandon()
                raise
        os.environ["RDZV_ROUND"] = str(self._handler.round)  # for the workers
        self._watch_workers()
        if self._agent is not None:
            pass_variables(self._agent.get_worker_group().spec)
        self._finish = Finish(self._handler, info.rank, self._got_sigterm)
        # C++ keeps no reference to the store.
        self._store = AgentStore(info.store, self._handler, info.rank, info.world_size, self._finish)
        self._world = info.world_size
        bootstrap = info.bootstrap_store_info
        assert bootstrap is not None  # our handler always sets it
        return torch_api.RendezvousInfo(
            self._store,
            info.rank,
            info.world_size,
            torch_api.RendezvousStoreInfo(bootstrap.master_addr, bootstrap.master_port),
        )

    def _serve(self, caller: Any) -> None:
        """Get to know the agent that calls."""
        if caller is None and not self._handler.round:
            check_without_agent(self._handler.options)
        is_new, self._agent = caller is not None and caller is not self._agent, caller
        if not is_new:
            return
        if assumptions.MONITOR.holds and isinstance(caller, SimpleElasticAgent):
            doubt_success(caller, self._have_workers_finished)
        if assumptions.START.holds and isinstance(caller, SimpleElasticAgent):
            agent.wrap_method(caller, "_start_workers", self._signals.start_workers)
        if self._handler.options["warm_workers"]:
            self._standbys.enter_context(warm_workers(caller.get_worker_group().spec))
        if self._has_default_id:
            tag = tag_job(caller.get_worker_group().spec, self._handler)
            self._handler.observe(Observers(attributes={JOB_ATTRIBUTE: tag}, events=warn_of_idle_spare))

    def _have_workers_finished(self) -> bool:
        assert self._finish is not None
        assert self._store is not None
        self._signals.wrap()
        return self._finish.judge(has_ranks=not self._store.must_restart)

    def _got_sigterm(self) -> bool:
        return self._sigterm_at is not None

    def _join_until_all_arrive(self) -> RendezvousInfo:
        # A member that cannot reach the store gives up within one bootstrap_timeout.
        patience = 2 * self._handler.options["bootstrap_timeout"]
        limit = self._handler.settings.timeout.join.total_seconds()
        deadline = self._clock() + limit
        cause = "a member did not come. Check the firewall between the nodes, and their logs"
        info = self._handler.next_rendezvous()
        while True:
            if self._was_spare.is_set():  # a spare waits without a limit
                self._was_spare.clear()
                deadline = self._clock() + limit
            seconds = min(patience, max(LAST_ARRIVAL_SECONDS, deadline - self._clock()))
            world = info.world_size
            if world == 1 or all_arrive(info.store, world, lambda: self._handler.round_is_current, seconds):
                return info
            if UNREACHABLE not in cause:  # a member that cannot connect ends up as lost, which says less
                cause = self._handler.last_trouble or cause
            if (left := deadline - self._clock()) <= 0:
                break
            logger.warning("Not all members reached the store of the round: joining the next one.")
            try:
                info = self._handler.next_rendezvous(left)
            except RendezvousTimeoutError as error:
                cause = cause if UNREACHABLE in cause else error.message
                break
        raise RendezvousTimeoutError(
            f"In {limit:.0f} s, run '{self.get_run_id()}' had no round in which all members reached the store of "
            f"rank 0: {cause.rstrip('.')}.",
            story=self._handler.story,
        )

    def num_nodes_waiting(self) -> int:
        """Return the number of waiting and lost nodes. If there are any, torch's agent stops its workers."""
        self._signals.wrap()
        with torch_errors(self._handler):
            waiting = self._handler.num_nodes_waiting()
        if any(part is not None and part.must_restart for part in (self._store, self._finish)):
            waiting = max(waiting, 1)
        if self._workers is not None:
            self._workers.check(self._clock())
            if (seconds := self._downtime.end(self._workers.slots())) is not None:
                self._handler.report_resumed(self._agent.get_worker_group().group_rank, seconds)
            if waiting:
                self._workers.collect_evidence()
        if waiting and self._store is not None and self._handler.restart_is_planned:
            await_all_told(self._store, self._world, lambda: self._handler.restart_is_planned)
        if waiting and self._workers is not None:
            self._workers.prepare_stop()
        return waiting

    def is_closed(self) -> bool:
        """Whether the run is closed."""
        with torch_errors():
            return self._handler.is_closed()

    def set_closed(self) -> None:
        """Close the run."""
        with torch_errors():
            self._handler.set_closed()

    def shutdown(self) -> bool:
        """Leave the run, and close it if the job has ended. Returns soon.

        Raises:
            SystemExit: torchrun would exit with 0, but the job has not succeeded. A library gets an error of torch's.
        """
        error = None if sys.exc_info()[1] is self._callers_error else sys.exc_info()[1]
        outcome, reason = ending(error, self._state_of_workers() or agent.final_state())
        if outcome == "success" and self._finish is not None:
            return self._end_finished(self._finish, reason)
        has_failed = outcome == "failed"
        if has_failed and self._got_sigterm():  # a scheduler may have sent it to the workers too
            outcome, reason = None, TERMINATED
        elif has_failed and (failure := agent.last_failure()):
            reason += f": {failure}"
        was_heard = self._end(outcome, reason, SHUTDOWN_SECONDS)
        if reason == TERMINATED:
            raise _terminated()
        if has_failed and error is None and agent.final_state() and agent.under_the_launcher():
            raise SystemExit(exit_status(outcome, Part.FAILED))  # torch would return 0 for a worker that is stuck
        return was_heard

    def _end_finished(self, finish: Finish, reason: str) -> bool:
        """End a launcher whose workers have finished, with the outcome of the whole job."""
        if not finish.judge(has_ranks=not (self._store and self._store.must_restart)):  # the agent has not asked
            self._end(None, "its workers have stopped before they finished", None)
            if self._got_sigterm():
                raise _terminated()
            text = "The workers of this node have not finished, and this agent cannot restart them."
            raise ending_with(exit_status(None, Part.FAILED), RendezvousError(text))
        finish.wait()
        if self._got_sigterm() and self._handler.outcome != "success":
            self._end(None, TERMINATED, None)
            raise _terminated()
        if self._handler.outcome is None and finish.failure is None:
            was_heard = self._end("success", f"{reason}, and finish_timeout is over", None)
        else:
            was_heard = self._end("success", reason, SHUTDOWN_SECONDS)
        outcome = self._handler.outcome
        if status := exit_status(outcome, Part.STAYED):
            if outcome is None and finish.failure is not None:
                raise ending_with(status, finish.failure)
            how = self._handler.released if outcome else "others still work, and finish_timeout is over"
            text = f"The workers of this node have finished, but run '{self.get_run_id()}' has not succeeded: {how}."
            raise ending_with(status, RendezvousClosedError(text))
        return was_heard

    def _end(self, outcome: str | None, reason: str, timeout: float | None) -> bool:
        self._has_ended.set()
        self._standbys.close()
        self._forget_workers()
        self._signals.restore()
        # Do not leave the store to the garbage collector: a forked worker of a later job crashes in its destructor.
        self._store = self._agent = None
        try:
            if outcome is None:
                return self._handler.leave(reason, SHUTDOWN_SECONDS)
            return self._handler.end(outcome, reason, timeout=timeout)
        except Exception:
            logger.exception("Could not leave the rendezvous: the others notice after the keep-alive TTL.")
            return False

    def _state_of_workers(self) -> str | None:
        return None if self._agent is None else str(self._agent.get_worker_group().state.name)

    def _watch_workers(self) -> None:
        if self._agent is None:
            return
        try:
            self._workers = WorkerMonitor(self._handler, self._agent, self._earlier)
        except OSError as error:
            logger.warning("Cannot share memory with the workers (%s): stalls and notices go unnoticed.", error)

    def _forget_workers(self) -> None:
        workers, self._workers = self._workers, None
        if workers is not None:
            workers.close()

    def _take_sigterm(self) -> bool:
        """Return whether the node stays. torch ends it with status 1, which a scheduler takes for a failed job."""
        stays = self._give_notice_at_sigterm()
        if self._workers is not None:
            self._workers.note_sigterm(is_notice=stays)
        if not stays and (self._handler.options["fail_when_drained"] or self._handler.options["leave_notice"]):
            self._handler.post_leave(TERMINATED)
            raise _terminated()
        return stays

    def _give_notice_at_sigterm(self) -> bool:
        """Return whether the node stays until the workers have saved, or the job ends. A second SIGTERM ends it."""
        seconds = self._handler.options["leave_notice"]
        if self._sigterm_at is not None:
            return self._clock() - self._sigterm_at < ECHO_SECONDS
        is_done = self._finish is not None and self._finish.is_genuine
        if not seconds or not (is_done or self._state_of_workers() == "HEALTHY"):
            return False
        self._sigterm_at = self._clock()
        if not is_done:
            self._handler.give_notice(seconds, TERMINATED)
        return True

    def _start_notice_command(self) -> None:
        options = self._handler.options
        if not options["notice_command"] or self._command is not None:
            return
        seconds = options["leave_notice"] or COMMAND_NOTICE
        give_notice = partial(self._handler.give_notice, seconds, "its notice_command says that it must leave")
        watch = partial(watch_command, options["notice_command"], give_notice, self._has_ended)
        self._command = threading.Thread(target=watch, name="rdzv-notice-command", daemon=True)
        self._command.start()


def _terminated() -> BaseException:
    """Return what ends a launcher after SIGTERM."""
    text = f"Process {os.getpid()} got SIGTERM."
    error: BaseException = SignalException(text, signal.SIGTERM)
    return SystemExit(exit_status(None, Part.TERMINATED)) if agent.under_the_launcher() else error


def _note_spare(was_spare: threading.Event, event: Event) -> None:
    if isinstance(event, NodeSpare):
        was_spare.set()
