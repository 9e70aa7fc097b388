"""The handler that torch's agent uses. It also steers the agent's loop, by answering the check of the workers."""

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
from typing import Any, NamedTuple

from torch.distributed.elastic.agent.server import RunResult, SimpleElasticAgent, WorkerState
from torch.distributed.elastic.multiprocessing import SignalException
from torch.distributed.elastic.multiprocessing.errors import ChildFailedError
from torch.distributed.elastic.rendezvous import api as torch_api

from rdzv_core.api import Observers, RendezvousInfo
from rdzv_core.dynamic.door import (
    COMMAND_ATTRIBUTE,
    JOB_ATTRIBUTE,
    ONCE_ATTRIBUTE,
    DynamicRendezvousHandler,
    Restart,
    Trouble,
    WorkerFailure,
    closed_error,
)
from rdzv_core.errors import RendezvousClosedError, RendezvousError, RendezvousTimeoutError, RendezvousVetoError, see
from rdzv_core.events import Event, LeaveKind, NodeSpare
from rdzv_core.text import some
from rdzv_core.torchrun.barriers.arrival import Shared, all_arrive
from rdzv_core.torchrun.barriers.departure import await_all_told
from rdzv_core.torchrun.barriers.store import AgentStore
from rdzv_core.torchrun.launch.arguments import check_without_agent, checksum_of_command, tag_job, warn_of_idle_spare
from rdzv_core.torchrun.launch.environment import pass_variables
from rdzv_core.torchrun.launch.job_identity import Launch, Strangers
from rdzv_core.torchrun.launch.override import Override
from rdzv_core.torchrun.launch.plugins import enter_plugins
from rdzv_core.torchrun.private_torch import agent, assumptions
from rdzv_core.torchrun.private_torch.torch_errors import (
    ending_with,
    last_line,
    log_last_line,
    torch_errors,
    with_last_line,
)
from rdzv_core.torchrun.rules.status import Part, exit_status
from rdzv_core.torchrun.rules.supervise import Ending, Exit, Rejoin, State, Work, costs_restart
from rdzv_core.torchrun.supervisor.notice_command import watch_command
from rdzv_core.torchrun.supervisor.parent import find_python_parent, watch_parent
from rdzv_core.torchrun.supervisor.signals import LeaveSignals
from rdzv_core.torchrun.supervisor.supervision import Supervision, limits_of
from rdzv_core.torchrun.supervisor.worker_processes import Group, failures_in
from rdzv_core.torchrun.watchers.hangs import entering_workers
from rdzv_core.torchrun.watchers.monitor import EarlierRounds, WorkerMonitor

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


class _LastRound(NamedTuple):
    number: int
    state: State
    group: Group | None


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
        override: What ``RDZV_OVERRIDE`` has changed, if the launcher has asked for a backend of torch.
        clock: Monotonic seconds.
    """

    def __init__(
        self,
        handler: DynamicRendezvousHandler,
        name: str,
        *,
        has_default_id: bool = False,
        override: Override | None = None,
        clock: Callable[[], float] = time.monotonic,
    ) -> None:
        self._handler = handler
        self._name = name
        self._has_default_id = has_default_id
        self._override = override
        self._strangers: Strangers | None = None
        self._clock = clock
        self._signals = LeaveSignals(lambda reason, kind: handler.post_leave(reason, kind=kind), self._take_sigterm)
        self._store: AgentStore | None = None
        self._agent: Any = None
        self._is_steered = False
        """The supervisor decides for the agent. Otherwise it only waits for the outcome of the job."""
        self._round: Supervision | None = None
        self._workers: WorkerMonitor | None = None
        self._earlier = EarlierRounds()
        self._callers_error = sys.exc_info()[1]
        """A program may start a job in an ``except`` block. That exception says nothing about the job."""
        self._has_failed = False
        self._sigterm_at: float | None = None
        self._command: threading.Thread | None = None
        self._plugins = ExitStack()
        self._has_ended = threading.Event()
        self._was_spare = threading.Event()
        handler.observe(Observers(events=partial(_note_spare, self._was_spare)))
        handler.observe(Observers(events=self._earlier.downtime.note))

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
        last = self._end_round()
        if self._sigterm_at is not None:
            self._handler.leave(TERMINATED, kind="preempted")
            raise _terminated()
        self._start_notice_command()
        with self._signals.handle_unhandled(), torch_errors(self._handler):
            try:
                info = self._join_until_all_arrive()
                if self._strangers is not None:
                    self._strangers.check(self.get_run_id())
            except BaseException:
                self._handler.abandon()
                raise
        os.environ["RDZV_ROUND"] = str(self._handler.round)  # for the workers
        if last is not None and self._is_steered:
            self._count_restart(last)
        store = self._begin_round(info)
        bootstrap = info.bootstrap_store_info
        assert bootstrap is not None  # our handler always sets it
        return torch_api.RendezvousInfo(
            store,
            info.rank,
            info.world_size,
            torch_api.RendezvousStoreInfo(bootstrap.master_addr, bootstrap.master_port),
        )

    def _serve(self, caller: Any) -> None:
        """Get to know the agent that calls."""
        self._handler.note_launcher()
        if caller is None and not self._handler.round:
            check_without_agent(self._handler.options)
        is_new, self._agent = caller is not None and caller is not self._agent, caller
        if not is_new:
            return
        self._is_steered = assumptions.MONITOR.holds and isinstance(caller, SimpleElasticAgent)
        if self._is_steered:
            agent.wrap_method(caller, "_monitor_workers", self._monitor_workers)
        if assumptions.START.holds and isinstance(caller, SimpleElasticAgent):
            agent.wrap_method(caller, "_start_workers", self._signals.start_workers)
        spec, settings = caller.get_worker_group().spec, self._handler.settings
        master = self._override.typed_endpoint if self._override and self._override.may_share_id else ""
        if self._override is not None:
            self._override.apply_to(caller)
            self._strangers = Strangers(Launch.read(master, spec))
            self._watch_parent()
        if self._handler.options["hang_timeout"]:  # first: standbys get the same variables
            self._plugins.enter_context(entering_workers(spec))
        enter_plugins(self._plugins, spec, self._handler.options)
        attributes = {COMMAND_ATTRIBUTE: checksum_of_command(spec, self._handler, master)}
        # A launcher that cannot be edited allows no restart by default. That is no wish to fail at a loss.
        restarts = spec.max_restarts if self._override is None else self._override.max_restarts
        if settings.min_nodes == settings.max_nodes and restarts == 0:
            attributes[ONCE_ATTRIBUTE] = "1"
        self._handler.observe(Observers(attributes=attributes))
        if self._has_default_id:
            tag = tag_job(spec, self._handler, master)
            self._handler.observe(Observers(attributes={JOB_ATTRIBUTE: tag}, events=warn_of_idle_spare))

    def _begin_round(self, info: RendezvousInfo) -> AgentStore:
        # C++ keeps no reference to the store.
        self._store = AgentStore(info.store, self._handler, info.rank, info.world_size, self._await_outcome)
        if self._agent is not None:
            try:
                self._workers = WorkerMonitor(self._handler, self._agent, self._earlier)
            except OSError as error:
                logger.warning("Cannot share memory with the workers (%s): stalls and notices go unnoticed.", error)
            pass_variables(self._agent.get_worker_group().spec, is_watched=bool(self._handler.options["hang_timeout"]))
        limits = limits_of(self._handler, self._agent if self._is_steered else None)
        self._round = Supervision(self._handler, limits, self._store, self._workers, lambda: self._sigterm_at)
        return self._store

    def _end_round(self) -> _LastRound | None:
        """Report how far the workers got, and return what is needed to count the restart."""
        if self._workers is not None:
            self._workers.report_end(None if self._is_steered else _agents_failure())
        last = _LastRound(self._handler.round, self._round.state, self._round.group) if self._round else None
        if self._handler.news.restart is Restart.STALL:
            logger.info("If the workers only paused, raise the timeout, or call worker.progress(pause=SECONDS) before.")
            self._say_it_is_free(logging.WARNING, "A stall", "always hangs")
        self._forget_round()
        return last

    def _forget_round(self) -> None:
        workers, supervision, self._workers, self._round = self._workers, self._round, None, None
        for part in (workers, supervision):
            if part is not None:
                part.close()

    def _count_restart(self, last: _LastRound) -> None:
        """The next round has formed, so it is known what the end of the last one costs."""
        if costs_restart(last.state, follows_loss=self._handler.follows_loss):
            self._agent._remaining_restarts -= 1
            most = self._agent.get_worker_group().spec.max_restarts
            logger.info("This node has used %d of its %d restarts.", most - self._agent._remaining_restarts, most)
            return
        if last.state.work is Work.FAILED and last.group is not None:
            last.group.keep_logs(last.number)
        if self._handler.follows_loss:
            self._say_it_is_free(logging.INFO, "The loss of a node", "only loses nodes")

    def _say_it_is_free(self, level: int, cause: str, job: str) -> None:
        if not self._handler.options["max_rounds_without_progress"]:
            text = "%s costs none of --max-restarts. To end a job that %s, set max_rounds_without_progress.%s"
            entry = f" {see('It restarts again and again')}" if level >= logging.WARNING else ""
            logger.log(level, text, cause, job, entry)

    def _join_until_all_arrive(self) -> RendezvousInfo:
        # A member that cannot reach the store gives up within one bootstrap_timeout.
        patience = 2 * self._handler.options["bootstrap_timeout"]
        limit = self._handler.settings.timeout.join.total_seconds()
        deadline = self._clock() + limit
        cause = Trouble("a member did not come. Check the firewall between the nodes, and their logs")
        info = self._handler.next_rendezvous()
        while True:
            if self._was_spare.is_set():  # a spare waits without a limit
                self._was_spare.clear()
                deadline = self._clock() + limit
            seconds = min(patience, max(LAST_ARRIVAL_SECONDS, deadline - self._clock()))
            world = info.world_size
            shared: list[Shared] = [self._earlier.reached] if self._handler.round > 1 else []
            shared += [self._strangers] if self._strangers else []
            if world == 1 or all_arrive(info.store, world, lambda: self._handler.round_is_current, seconds, shared):
                return info
            # A member that cannot connect ends up as lost, which says less.
            if cause.kind is not Restart.UNREACHABLE and self._handler.trouble.text:
                cause = self._handler.trouble
            if (left := deadline - self._clock()) <= 0:
                break
            logger.warning("Not all members reached the store of the round: joining the next one.")
            try:
                info = self._handler.next_rendezvous(left)
            except RendezvousTimeoutError as error:
                cause = cause if cause.kind is Restart.UNREACHABLE else Trouble(error.message)
                break
        raise RendezvousTimeoutError(
            f"In {limit:.0f} s, run '{self.get_run_id()}' had no round in which all members reached the store of "
            f"rank 0: {cause.text.removesuffix(see('It waits')).rstrip('. ')}. {see('It waits')}",
            story=self._handler.story,
        )

    def _monitor_workers(self, monitor: Callable[[Any], Any], group: Any) -> Any:
        """Answer the agent's check of its workers, so that its loop does what the supervisor says.

        The agent goes on after ``HEALTHY``, and joins again if :meth:`num_nodes_waiting` is then above 0.
        """
        supervision = self._round
        if supervision is None:
            return monitor(group)
        self._signals.wrap()
        supervision.steer(self._agent, partial(monitor, group))
        end, workers = supervision.end, supervision.group
        if not isinstance(end, Exit) or workers is None:
            return RunResult(state=WorkerState.HEALTHY)
        is_failure = end.ending in (Ending.OUTCOME, Ending.NO_RESTART) and end.status == exit_status(None, Part.FAILED)
        if is_failure and supervision.state.work is Work.FAILED:
            self._agent._remaining_restarts = 0
            return workers.result()
        if (end.status or workers.work is not Work.FINISHED) and (error := self._exit(supervision, end)):
            raise error
        return workers.result()

    def _await_outcome(self) -> None:
        """The agent is in its exit barrier."""
        if self._round is not None:
            self._round.await_outcome()
            self._round.close()

    def num_nodes_waiting(self) -> int:
        """Return the number of waiting and lost nodes. If there are any, torch's agent stops its workers."""
        self._signals.wrap()
        if self._is_steered and self._round is not None:
            return max(1, self._handler.news.waiting) if isinstance(self._round.end, Rejoin) else 0
        with torch_errors(self._handler):
            waiting = self._handler.num_nodes_waiting()
        if self._store is not None and not self._store.has_ranks:
            waiting = max(waiting, 1)
        if self._workers is not None:
            self._workers.check(self._clock())
            if waiting:
                self._workers.report_stacks()
        if waiting and self._store is not None and self._handler.restart_is_planned:
            await_all_told(self._store, self._store.world, lambda: self._handler.restart_is_planned)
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
        supervision = self._round
        if outcome == "success" and supervision is not None:
            self._await_outcome()  # if the agent has no exit barrier
            assert isinstance(supervision.end, Exit)
            if supervision.end.status and (error := self._exit(supervision, supervision.end)):
                log_last_line(error)
                raise error
        if outcome == "failed":
            return self._shut_down_failed(error, reason)
        was_heard = self._end(outcome, reason)
        log_last_line(error)
        return was_heard

    def _shut_down_failed(self, error: BaseException | None, reason: str) -> bool:
        """The agent has returned the failure of its workers. Close the run, if the leader has not."""
        if self._sigterm_at is not None:  # a scheduler may have sent it to the workers too
            self._end(None, TERMINATED, kind="preempted")
            raise _terminated()
        if failure := (self._round and self._round.failure) or _agents_failure():
            reason = f"the workers on {self._handler.local_addr} failed: {failure.text}; no restart was left"
        was_heard = self._end("failed", reason)
        if self._has_failed:  # before torch 2.8, the agent calls shutdown() too
            return was_heard
        self._has_failed, line = True, last_line(self._handler, reason)
        if error is not None:
            log_last_line(with_last_line(error, line))
            return was_heard
        logger.error("%s", line)
        if agent.final_state() == "UNHEALTHY" and agent.under_the_launcher():
            raise SystemExit(exit_status("failed", Part.FAILED))  # torch would return 0 for a worker that is stuck
        return was_heard

    def _exit(self, supervision: Supervision, order: Exit) -> BaseException | None:
        """Leave the run, and return what ends the launcher as ordered; None if the job has succeeded meanwhile."""
        run, news = self.get_run_id(), self._handler.news
        is_done = supervision.state.work is Work.FINISHED
        unfinished = f"The workers of this node have finished, but run '{run}' has not succeeded"
        error: RendezvousError
        if order.ending is Ending.SIGTERM:
            self._end(None, TERMINATED, kind="preempted")
            return _terminated()
        if order.ending is Ending.FINISH_TIMEOUT:
            self._end("success", order.ending.value, kind="finish_timeout", timeout=None)
            if self._handler.outcome == "success":
                return None
            error = RendezvousClosedError(f"{unfinished}: others still work, and finish_timeout is over.")
        elif order.ending is Ending.UNKILLABLE and supervision.group is not None:
            pids = some([str(pid) for pid in supervision.group.abandon()], 8)
            self._end(None, order.ending.value, kind="unfit")
            error = RendezvousVetoError(
                f"SIGKILL has not ended these processes of the workers: {pids}. They may hold a card, so this node "
                f"has left run '{run}'. Check the kernel's log, and restart the host."
            )
        else:
            self._end(None, order.ending.value)
            error = supervision.store_error or RendezvousError(f"This node has left run '{run}': {order.ending.value}.")
        if order.ending is not Ending.OUTCOME:
            return ending_with(order.status, error)
        if is_done or news.closed is None:
            error = RendezvousClosedError(f"{unfinished}: {news.reason}." if is_done else f"Run '{run}' has ended.")
        else:
            error = closed_error(run, news.closed, news.outcome, self._handler.options["closed_ttl"])
        return ending_with(order.status, error, last_line(self._handler))

    def _end(
        self, outcome: str | None, reason: str, *, kind: LeaveKind = "other", timeout: float | None = SHUTDOWN_SECONDS
    ) -> bool:
        self._has_ended.set()
        self._plugins.close()
        self._forget_round()
        self._signals.restore()
        # Do not leave the store to the garbage collector: a forked worker of a later job crashes in its destructor.
        self._store = self._agent = None
        try:
            if outcome is None:
                return self._handler.leave(reason, SHUTDOWN_SECONDS, kind=kind)
            return self._handler.end(outcome, reason, timeout=timeout, kind=kind)
        except Exception:
            logger.exception("Could not leave the rendezvous: the others notice after the keep-alive TTL.")
            return False
        finally:
            self._say_what_was_left_out()

    def _say_what_was_left_out(self) -> None:
        """The status does not show it, so the end of the log must."""
        samples, self._earlier.left_out = self._earlier.left_out, 0
        if samples:
            text = "The training of run '%s' has left out about %s samples after a restart. See docs/resumable.md."
            logger.warning(text, self.get_run_id(), f"{samples:,}")

    def _state_of_workers(self) -> str | None:
        return None if self._agent is None else str(self._agent.get_worker_group().state.name)

    def _take_sigterm(self) -> bool:
        """Return whether the node stays. torch ends it with status 1, which a scheduler takes for a failed job."""
        stays = self._give_notice_at_sigterm()
        if self._workers is not None:
            self._workers.note_sigterm(is_notice=stays)
        if not stays and (self._handler.options["fail_when_drained"] or self._handler.options["leave_notice"]):
            self._handler.post_leave(TERMINATED, kind="preempted")
            raise _terminated()
        return stays

    def _give_notice_at_sigterm(self) -> bool:
        """Return whether the node stays until the workers have saved, or the job ends. A second SIGTERM ends it."""
        seconds = self._handler.options["leave_notice"]
        if self._sigterm_at is not None:
            return self._clock() - self._sigterm_at < ECHO_SECONDS
        is_done = self._round is not None and self._round.state.work is Work.FINISHED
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

    def _watch_parent(self) -> None:
        if self._handler.options["leave_notice"] and (parent := find_python_parent()):
            watch = partial(watch_parent, parent, self._take_end_of_parent, self._has_ended)
            threading.Thread(target=watch, name="rdzv-parent", daemon=True).start()

    def _take_end_of_parent(self) -> None:
        if self._sigterm_at is None:  # Slurm signals all processes, and a second SIGTERM would end the notice
            logger.warning("The program that has started this torchrun has ended. That counts as SIGTERM.")
            os.kill(os.getpid(), signal.SIGTERM)


def _agents_failure() -> WorkerFailure | None:
    """Return why the workers have failed, if the agent's last check found that they have."""
    result = agent.last_result()
    return max(failures_in(result), key=lambda failure: failure.evidence, default=None) if result else None


def _terminated() -> BaseException:
    """Return what ends a launcher after SIGTERM."""
    text = f"Process {os.getpid()} got SIGTERM."
    error: BaseException = SignalException(text, signal.SIGTERM)
    return SystemExit(exit_status(None, Part.TERMINATED)) if agent.under_the_launcher() else error


def _note_spare(was_spare: threading.Event, event: Event) -> None:
    if isinstance(event, NodeSpare):
        was_spare.set()
