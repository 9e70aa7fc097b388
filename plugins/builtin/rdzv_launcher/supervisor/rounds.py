"""The rounds of one agent. If we know torch's agent, the supervisor steers it. Any other one decides for itself."""

from __future__ import annotations

import logging
import time
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from typing import Any

from torch.distributed.elastic.agent.server import RunResult, WorkerState

from rdzv_core.api import RendezvousInfo
from rdzv_engine.for_launcher import DynamicRendezvousHandler, Restart, WorkerFailure, WorkersEnded
from rdzv_launcher.barriers.departure import await_all_told
from rdzv_launcher.barriers.store import AgentStore
from rdzv_launcher.launch.environment import pass_variables
from rdzv_launcher.private_torch import agent as torch_agent
from rdzv_launcher.private_torch.torch_errors import torch_errors
from rdzv_launcher.proc.orphans import Orphans
from rdzv_launcher.rules.supervise import Ending, Exit, Rejoin, Work, costs_restart
from rdzv_launcher.sampling.monitor import Monitor
from rdzv_launcher.supervisor.logs import cut_temporary_logs, prune_temporary_logs
from rdzv_launcher.supervisor.supervision import Supervision, limits_of
from rdzv_launcher.supervisor.worker_processes import WorkerProcesses, failures_in
from rdzv_launcher.watchers.interface import Round, Watcher

logger = logging.getLogger("rdzv_core.torchrun")


class Rounds:
    """For an agent that stops its workers itself, or for a program without an ``agent``.

    Args:
        handler: Our handler.
        agent: torch's ``ElasticAgent``; None if a program calls the handler itself.
        watchers: Those of the launcher.
        sigterm_at: Returns when the launcher got the SIGTERM that it outlives; None if it got none.
    """

    is_steered = False

    def __init__(
        self,
        handler: DynamicRendezvousHandler,
        agent: Any,
        watchers: Sequence[Watcher],
        sigterm_at: Callable[[], float | None],
    ) -> None:
        self._handler, self._watchers, self._sigterm_at = handler, watchers, sigterm_at
        self.agent = agent
        self.current: Supervision | None = None
        """None between two rounds."""
        self._store: AgentStore | None = None
        """C++ keeps no reference to it."""
        self._monitor: Monitor | None = None
        self._has_said_loss_is_free = False

    @property
    def state_of_workers(self) -> str | None:
        """Such as ``HEALTHY``, as the agent sees it."""
        return None if self.agent is None else str(self.agent.get_worker_group().state.name)

    @property
    def work(self) -> Work | None:
        """Whether the workers run or have finished; None if they do neither."""
        if self.current is not None and self.current.state.work is Work.FINISHED:
            return Work.FINISHED
        has_started = self._monitor is not None and bool(self._monitor.samplers)  # the agent notes that a little later
        return Work.RUNNING if has_started or self.state_of_workers == "HEALTHY" else None

    @property
    def has_ranks(self) -> bool:
        """Whether all members have said how many workers they have. Otherwise the ranks are only assumed."""
        return self._store is not None and self._store.has_ranks

    def begin(self, info: RendezvousInfo) -> AgentStore:
        """A round has formed, and the agent starts its workers next. Return the store for it."""
        self._store = AgentStore(info.store, self._handler, info.rank, info.world_size, self.await_outcome)
        if self.agent is not None:
            spec = self.agent.get_worker_group().spec
            run_id = spec.rdzv_handler.get_run_id()
            self._monitor = Monitor(self._handler, self._watchers, run_id, spec.local_world_size)
            pass_variables(spec, is_watched=bool(self._handler.options["hang_timeout"]))
        limits = limits_of(self._handler, self.agent if self.is_steered else None)
        self.current = Supervision(self._handler, limits, self._store, self._monitor, self._sigterm_at)
        return self._store

    def start_workers(self, start: Callable[[Any], Any], group: Any) -> Any:
        """Let the agent start its workers, and watch them from then on."""
        cut_temporary_logs(torch_agent.printed_logs(self.agent))
        with torch_agent.telling_restarts(self.agent, self._handler.round - 1):
            ids = start(group)
        self._watch_workers(ids)
        prune_temporary_logs(torch_agent.first_error_file(self.agent))
        return ids

    def count_waiting(self) -> int:
        """Answer ``num_nodes_waiting()``. If there are any, torch's agent stops its workers."""
        with torch_errors(self._handler):
            waiting = self._handler.num_nodes_waiting()
        if self._store is not None and not self._store.has_ranks:
            waiting = max(waiting, 1)
        if self._monitor is not None:
            self._watch_workers()
            self._monitor.find_exits(now := time.monotonic())
            self._monitor.check(now)
            if waiting:
                self._monitor.explain(now)
        if waiting and self._store is not None and self._handler.restart_is_planned:
            await_all_told(self._store, self._store.world, lambda: self._handler.restart_is_planned)
        return waiting

    def explain_sigterm(self, *, is_notice: bool) -> None:
        """The launcher got SIGTERM. Tell the workers that got it too whether they may go on."""
        if self._monitor is not None:
            self._monitor.memory.explain_sigterm(is_notice=is_notice)

    def await_outcome(self) -> None:
        """The agent is in its exit barrier."""
        if self.current is not None:
            self.current.await_outcome()
            self.current.close()

    def end(self) -> None:
        """Before the next join: report how the workers have ended."""
        if self._monitor is not None and not self.is_steered and (failure := agents_failure()):
            self._handler.report_workers(WorkersEnded(None, failure))
        self._forget_round()

    def close(self) -> None:
        """The launcher leaves the run."""
        self._forget_round()
        # Do not leave the store to the garbage collector: a forked worker of a later job crashes in its destructor.
        self._store = self.agent = None

    def _watch_workers(self, ids: Mapping[int, Any] | None = None) -> None:
        """The workers have started, with these ids by local rank. Without ``ids``, the agent has noted them."""
        if self._monitor is None or self._monitor.samplers:
            return
        group = self.agent.get_worker_group()
        given = {worker.global_rank: (ids or {}).get(worker.local_rank, worker.id) for worker in group.workers}
        this = Round(
            run_id=self._handler.get_run_id(),
            number=self._handler.round,
            node_rank=group.group_rank or 0,
            world=max((worker.world_size for worker in group.workers), default=1),
            began=time.monotonic(),
            check_interval=group.spec.monitor_interval,
        )
        # Other agents than torch's have other ids.
        self._monitor.begin(this, {rank: pid if isinstance(pid, int) else 0 for rank, pid in given.items()})

    def _forget_round(self) -> None:
        monitor, supervision, self._monitor, self.current = self._monitor, self.current, None, None
        if monitor is not None:
            monitor.end(time.monotonic())
        if supervision is not None:
            supervision.close()

    def _say_loss_is_free(self) -> None:
        if not self._handler.options["max_rounds_without_progress"] and not self._has_said_loss_is_free:
            self._has_said_loss_is_free = True
            logger.info(
                "The loss of a node does not count toward --max-restarts. To end a job that keeps losing nodes, set "
                "max_rounds_without_progress."
            )


class SteeredRounds(Rounds):
    """For torch's own agent, whose loop does what the supervisor says."""

    is_steered = True
    _orphans: Orphans | None = None
    _last: Supervision | None = None
    """The round that has ended, until the next one has formed."""
    _was_requested = False
    """It has ended for a drain or a notice, so a member that is gone was not lost."""

    def begin(self, info: RendezvousInfo) -> AgentStore:
        """Also count the restart that has led here."""
        self._orphans = self._orphans or Orphans(owns_process=torch_agent.under_the_launcher())
        last, self._last = self._last, None
        if last is not None:
            self._count_restart(last)
            if last.workers is not None:
                last.workers.release()
        return super().begin(info)

    def check_workers(
        self, leave: Callable[[Supervision, Exit], BaseException | None], check: Callable[[Any], Any], group: Any
    ) -> Any:
        """Answer the agent's ``check`` of its workers. ``leave`` returns what ends the launcher.

        The agent goes on after ``HEALTHY``, and joins again if :meth:`count_waiting` is then above 0.
        """
        supervision = self.current
        if supervision is None:
            return check(group)
        self._watch_workers()
        supervision.steer(self.agent, partial(check, group))
        end, workers = supervision.end, supervision.workers
        if not isinstance(end, Exit) or workers is None:
            return RunResult(state=WorkerState.HEALTHY)
        has_job_failed = end.ending is Ending.OUTCOME and self._handler.outcome in ("failed", "ended")
        if supervision.state.work is Work.FAILED and (has_job_failed or end.ending is Ending.NO_RESTART):
            self.agent._remaining_restarts = 0  # so torch ends with its own report of the failures
            return workers.result()
        if (end.status or workers.work is not Work.FINISHED) and (error := leave(supervision, end)):
            raise error
        return workers.result()

    def count_waiting(self) -> int:
        """Answer with more than 0 only when the supervisor has stopped the workers, and wants the next round."""
        if self.current is None:
            return super().count_waiting()
        return max(1, self._handler.news.waiting) if isinstance(self.current.end, Rejoin) else 0

    def end(self) -> None:
        """Also keep what is needed to count the restart."""
        self._last, self._was_requested = self.current, self._handler.news.restart is Restart.REQUEST
        super().end()

    def close(self) -> None:
        """Also adopt no more orphans."""
        super().close()
        orphans, self._orphans, self._last = self._orphans, None, None
        if orphans is not None:
            orphans.close()

    def _watch_workers(self, ids: Mapping[int, Any] | None = None) -> None:
        super()._watch_workers(ids)
        if self.current is not None and self.current.workers is None and self._monitor and self._orphans:
            self.current.workers = WorkerProcesses(self.agent, self._monitor.samplers, self._orphans)

    def _count_restart(self, last: Supervision) -> None:
        """The next round has formed, so it is known what the end of the last one costs."""
        if costs_restart(last.state, follows_loss=self._handler.follows_loss):
            self.agent._remaining_restarts -= 1
            most = self.agent.get_worker_group().spec.max_restarts
            logger.info("This node has used %d of its %d restarts.", most - self.agent._remaining_restarts, most)
        elif self._handler.follows_loss and not self._was_requested:
            self._say_loss_is_free()


def agents_failure() -> WorkerFailure | None:
    """Return why the workers have failed, if the agent's last check found that they have."""
    result = torch_agent.last_result()
    return max(failures_in(result), key=lambda failure: failure.evidence, default=None) if result else None
