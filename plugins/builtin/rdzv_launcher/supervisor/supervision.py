"""Runs the supervisor for one round of torch's agent: collects the facts, and carries out the orders.

:func:`rdzv_launcher.rules.supervise.supervise` decides. Here is only how each order is done.
"""

from __future__ import annotations

import logging
import math
import time
from collections.abc import Callable
from functools import partial
from typing import Any

from rdzv_core.errors import RendezvousError
from rdzv_core.options.handler import ttl_of
from rdzv_engine.for_launcher import DynamicRendezvousHandler, Restart, WorkerFailure, WorkersEnded
from rdzv_launcher.barriers.departure import await_all_told
from rdzv_launcher.barriers.exit_barrier import Tally
from rdzv_launcher.barriers.store import AgentStore
from rdzv_launcher.private_torch.agent import has_set_shutdown_timeout, shutdown_timeout
from rdzv_launcher.rules.signs import furthest_step
from rdzv_launcher.rules.supervise import (
    Exit,
    Facts,
    Gather,
    GoOn,
    Kill,
    Limits,
    Order,
    Rejoin,
    ReportEnd,
    ReportStop,
    State,
    Terminate,
    Wait,
    Work,
    supervise,
)
from rdzv_launcher.sampling.monitor import Monitor
from rdzv_launcher.supervisor.worker_processes import WorkerProcesses

logger = logging.getLogger("rdzv_core.torchrun")

PAUSE, STOP_PAUSE = 0.02, 0.005
"""Seconds between two looks while no worker runs, and while the workers are being stopped."""

FAILURE_PATIENCE = 3.0
"""With ``max_node_failures``: seconds after another node's failure in which these workers may still fail too."""


def limits_of(handler: DynamicRendezvousHandler, agent: Any) -> Limits:
    """Return the limits for a launcher. ``agent`` is None unless the supervisor steers it."""
    options = handler.options
    follows_torch = (
        agent is not None and options.sources["kill_timeout"] == "default" and has_set_shutdown_timeout(agent)
    )
    return Limits(
        exit_timeout=options["exit_timeout"],
        kill_timeout=shutdown_timeout(agent) if follows_torch else options["kill_timeout"],
        shutdown_timeout=shutdown_timeout(agent),
        evidence_timeout=FAILURE_PATIENCE if options["max_node_failures"] else 0.0,
        verdict_timeout=2 * ttl_of(options) if handler.settings.max_nodes > 1 else 1.0,
        finish_timeout=options["finish_timeout"],
        leave_notice=options["leave_notice"],
        fail_when_drained=options["fail_when_drained"],
        can_restart=agent is not None,
        max_restarts=0 if agent is None else agent.get_worker_group().spec.max_restarts,
    )


class Supervision:
    """One round of one launcher.

    Args:
        handler: The handler that has returned from the round.
        limits: See :func:`limits_of`.
        store: The store of the round.
        monitor: Watches the workers; None without an agent.
        sigterm_at: Returns when the launcher got the SIGTERM that it outlives; None if it got none.
    """

    def __init__(
        self,
        handler: DynamicRendezvousHandler,
        limits: Limits,
        store: AgentStore,
        monitor: Monitor | None,
        sigterm_at: Callable[[], float | None],
    ) -> None:
        self._handler = handler
        self._limits = limits
        self._store = store
        self._monitor = monitor
        self._sigterm_at = sigterm_at
        self.state = State()
        self.workers: WorkerProcesses | None = None
        """None until the workers have started, and for an agent that stops its workers itself."""
        self.end: Rejoin | Exit | None = None
        """The supervisor's last order, once it has given it."""
        self.store_error: RendezvousError | None = None
        self.failure: WorkerFailure | None = None
        """The one that was reported last."""
        self._tally: Tally | None = None
        self._said = ""

    def steer(self, agent: Any, ask_agent: Callable[[], Any]) -> None:
        """Follow the supervisor until the workers may run on, or the round has an :attr:`end` for this node."""
        workers, monitor = self.workers, self._monitor
        assert workers is not None
        assert monitor is not None
        while self.end is None:
            now = time.monotonic()
            workers.look(ask_agent, now, has_notice=self._handler.notice is not None)
            if not workers.knows_processes:
                monitor.find_exits(now)
            if self.state.terminated_at is None:
                monitor.check(now)
            is_running = self.state.terminated_at is None and workers.has_workers
            order = self._ask(self._facts(now, workers, agent._remaining_restarts))
            agent._in_exit_barrier = self.state.work is Work.FINISHED  # for torch's health check: no worker shows life
            if isinstance(order, GoOn) or (isinstance(order, Wait) and is_running):
                self._report_failure()
                return  # the agent asks again after its monitor interval
            self._carry_out(order, workers)

    def await_outcome(self) -> None:
        """For an agent that is not steered, and whose workers have exited with 0: follow the supervisor to the end."""
        while self.end is None:
            now = time.monotonic()
            if self._monitor is not None:
                self._monitor.find_exits(now)
                self._monitor.check(now)
            self._carry_out(self._ask(self._facts(now, None, 0)), None)

    def close(self) -> None:
        """End the round's thread."""
        tally, self._tally = self._tally, None
        if tally is not None:
            tally.close(has_succeeded=isinstance(self.end, Exit) and self._handler.outcome == "success")

    def _facts(self, now: float, workers: WorkerProcesses | None, restarts_left: int) -> Facts:
        try:
            self._handler.num_nodes_waiting()
        except RendezvousError as error:
            self.store_error = error
        else:
            self.store_error = None
        facts = partial(
            Facts,
            now=now,
            news=(news := self._handler.news),
            restarts_left=restarts_left,
            has_ranks=self._store.has_ranks,
            has_notice=(notice := self._handler.notice) is not None,
            are_unaware=notice is not None and workers is not None and workers.are_unaware,
            notice_ends_at=math.inf if notice is None else notice.deadline,
            sigterm_at=self._sigterm_at(),
            store_error=self.store_error,
            hosts_store=self._store.rank == 0,
        )
        if workers is None:
            return facts(work=Work.FINISHED, has_workers=False, has_processes=False)
        is_calm = not (news.waiting or self.store_error or workers.work is Work.FAILED)
        must_report_end = self.state.work is Work.RUNNING and workers.work is Work.FAILED  # other nodes wait for that
        if (is_calm or must_report_end) and self.state.terminated_at is None:
            return facts(work=workers.work, has_workers=workers.has_workers, died_of_sigterm=workers.died_of_sigterm)
        workers.look_at_processes(now)
        return facts(
            work=workers.work,
            has_workers=workers.has_workers,
            has_processes=workers.has_processes,
            orphaned_at=workers.orphaned_at,
            wrote_at=workers.wrote_at(now, have_hung=news.restart is Restart.STALL),
            orphans_wrote_at=workers.orphans_wrote_at(now),
            has_error=workers.failure() is not None,
            died_of_sigterm=workers.died_of_sigterm,
        )

    def _ask(self, facts: Facts) -> Order:
        self.state, order = supervise(self.state, facts, self._limits)
        if isinstance(order, Wait) and order.why not in ("", self._said):
            self._said = order.why
            logger.info("%s", order.why)
        return order

    def _carry_out(self, order: Order, workers: WorkerProcesses | None) -> None:
        match order:
            case Wait():
                is_stopping = self.state.terminated_at is not None and workers is not None and workers.has_processes
                time.sleep(STOP_PAUSE if is_stopping else PAUSE)
            case ReportEnd():
                self._report_end(order.work)
            case ReportStop():
                self._report(stopped=True)
            case Gather():
                self._report_stacks()
                await_all_told(self._store, self._store.world, lambda: self._handler.restart_is_planned)
            case Terminate():
                self._terminate(workers)
            case Kill() if workers is not None:
                ranks = ", ".join(map(str, workers.kill()))
                logger.warning(
                    "Killing the processes of rank %s: they have not ended %g s after SIGTERM.", ranks, order.after
                )
            case Rejoin() | Exit():
                self.end = order

    def _report_end(self, work: Work) -> None:
        if work is Work.FINISHED:
            self._handler.finish(rejoins=self._limits.can_restart)
            complete = partial(self._handler.finish, self._store.world)
            self._tally = Tally(self._store, self._store.rank, self._store.world, complete)
        elif work is Work.GAVE_UP:
            logger.warning("The workers exited with 0 after a signal or a notice, so they have not finished.")
            self._handler.report_saved()  # nobody needs to wait for them
        else:
            if self.workers is not None and self.workers.work is Work.FINISHED:
                self.workers.fail_terminated()
            self.failure = self.workers.failure() if self.workers else None
            self._report()

    def _report_failure(self, *, also_recorded: bool = False) -> None:
        """Report a failure that says more than the last one: workers that end by themselves add evidence."""
        if self.workers is None or not (also_recorded or self.state.work is Work.FAILED):
            return
        failure = self.workers.failure()
        if failure is not None and (self.failure is None or failure.evidence > self.failure.evidence):
            self.failure = failure
            self._report()

    def _report(self, *, stopped: bool = False) -> None:
        step = furthest_step(sampler.signs for sampler in self._monitor.samplers.values()) if self._monitor else None
        final, allowed = self.state.is_final, self._limits.max_restarts
        self._handler.report_workers(WorkersEnded(step, self.failure, final=final, stopped=stopped, allowed=allowed))

    def _report_stacks(self) -> None:
        if self._monitor is not None:
            self._monitor.explain(time.monotonic())

    def _terminate(self, workers: WorkerProcesses | None) -> None:
        self._report_failure(also_recorded=self._handler.news.restart is Restart.FAILURE)
        self._report_stacks()
        if self._monitor is not None:
            self._monitor.memory.explain_sigterm(is_notice=False)  # they must not take ours for a notice
        if workers is not None:
            workers.terminate()
