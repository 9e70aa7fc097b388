"""The launcher on a node. The real supervisor decides; this class carries its orders out on simulated workers."""

from __future__ import annotations

import math
from concurrent.futures import Future
from typing import TYPE_CHECKING

from rdzv_core.errors import RendezvousGracefulExitError, RendezvousTimeoutError, RendezvousVetoError
from rdzv_core.events import LeaveKind
from rdzv_engine.machine import news as machine_news
from rdzv_engine.machine.state.record import FAILS_AT_LOSS_ATTRIBUTE
from rdzv_engine.machine.state.register import Restart
from rdzv_engine.machine.state.report import Evidence, Notice, Place, Stall, WorkerFailure
from rdzv_engine.node.base.orders import (
    CheckFailed,
    Close,
    Finish,
    Join,
    Joined,
    LeaveLater,
    WorkersEnded,
    WorkersSaved,
    WorkersStalled,
)
from rdzv_engine.node.base.orders import Leave as LeaveOrder
from rdzv_launcher.rules import supervise as supervisor
from rdzv_launcher.rules.supervise import Ending, Exit, Facts, Limits, State, Work
from tests.simulator.checks.fair_failures import FairFailures
from tests.simulator.checks.i9_truth import TrueSuccess
from tests.simulator.plan import STALL_TIMEOUT
from tests.simulator.workers import Crew

if TYPE_CHECKING:
    from tests.simulator.node import Node

__all__ = ["Agent"]

MONITOR_INTERVAL = 0.1
"""Seconds between two looks at workers and at ``num_nodes_waiting()``; torch's default."""

LEAVE_SECONDS = 2.0

CRASH = WorkerFailure(text="it crashed", evidence=Evidence.OWN_ERROR, symptom="it crashed")
NO_MEMORY = WorkerFailure(text="out of memory", evidence=Evidence.OUT_OF_MEMORY, symptom="out of memory")
BAD_GPU = WorkerFailure(text="ECC error", evidence=Evidence.GPU_FAULT, symptom="ECC error")
BAD_GPU_BY_HOOKS = WorkerFailure(text="status 1", evidence=Evidence.UNEXPLAINED, symptom="status 1").shown_as(BAD_GPU)
LOST_PEER = WorkerFailure(text="Connection closed by peer", evidence=Evidence.LOST_PEER, symptom="closed")


class Agent:
    """One launcher.

    Attributes:
        state: ``joining``, ``running``, ``stopping``, ``unfit``, ``barrier`` (done), ``closing``, ``leaving`` or
            ``gone``.
        since: Since when it is in that state.
        deaf_until: Until when its main thread is stuck.
        outcome: How it ended, for people.
    """

    def __init__(self, node: Node) -> None:
        self.node = node
        self.world = node.world
        self.state = "new"
        self.since = node.world.agenda.now
        self.deaf_until = -math.inf
        self.outcome = ""
        self.joined: Joined | None = None
        self.crew: Crew | None = None
        self.is_final = False
        """Nobody starts it again: its job ended well without it, or nobody else came for the whole join timeout."""
        self.shutdown_delay = 0.0
        self.finished = ""
        """The round in which its workers have succeeded."""
        self.finished_at = math.inf
        self.could_close = True
        """The store answered when the run was to be closed, and nobody stopped this launcher before."""
        self.saves_in: Crew | None = None
        """The round in which its workers have begun to save after a notice."""
        self.saved_in: Crew | None = None
        self.writes_until = 0.0
        """When the save ends that they have begun last."""
        self.faults = 0
        """The truth: how often its workers have failed in a round that had lost no member."""
        self.was_preempted = False

        plan = node.world.plan
        self._limits = Limits(
            exit_timeout=plan.exit_timeout,
            verdict_timeout=2 * plan.ttl,
            finish_timeout=plan.finish_timeout,
        )
        self._memory = State()
        self._restarts_left = plan.max_restarts
        self._work = Work.RUNNING
        self._sigterm_at: float | None = None
        self._has_processes = self._has_counted = self._looking = False
        self._seen: object = None
        """What the supervisor knew when it last said to wait."""
        self._wake_at = math.inf
        if plan.min_nodes == plan.max_nodes and not plan.max_restarts:
            node.session.presence.add_attributes({FAILS_AT_LOSS_ATTRIBUTE: "1"})

    def _enter(self, state: str) -> None:
        self.state = state
        self.since = self.world.agenda.now
        if self.world.transcript is not None:
            self.world.transcript.agent(self.node, state)

    @property
    def is_in_round(self) -> bool:
        """It has returned from a round, and has neither gone back to the barrier nor left."""
        return self.state in ("running", "stopping", "unfit", "barrier", "closing")

    @property
    def has_no_restart(self) -> bool:
        """It has used up ``--max-restarts``."""
        return self._restarts_left <= 0

    @property
    def restarts_used(self) -> int:
        """How many of ``--max-restarts`` it has counted."""
        return self.world.plan.max_restarts - self._restarts_left

    # --- joining -----------------------------------------------------------------------------------------

    def join(self) -> None:
        """``next_rendezvous()``."""
        self._enter("joining")
        self.joined = self.crew = None
        promise: Future[Joined] = Future()
        promise.add_done_callback(self.world.guarded(self._join_ended))
        self.world.checker.on_join(self.node)
        self.node.post(Join(self.world.plan.join_timeout, promise))

    def _check_and_join(self, asked_at: float | None = None) -> None:
        """As the handler does with the veto of a hook. ``asked_at`` is since when the leader could have answered."""
        session = self.node.session
        now = self.world.agenda.now
        news = session.follower.news
        if asked_at is not None and self.state != "unfit":
            return

        is_fit = now >= self.world.job.unfit_until.get(self.node.place, 0.0)
        if is_fit or news.closed is not None or session.follower.workers.own_notice is not None:
            self.join()
            return

        if asked_at is None:
            self._enter("unfit")
            self.node.post(CheckFailed("it is not fit"))
        if asked_at is None or news.unfit is not None or session.contact.outage_since is not None:
            asked_at = now

        if session.error_for_user is not None or machine_news.must_leave_unfit(
            news, now - asked_at, self.world.plan.ttl
        ):
            self.world.checker[FairFailures].check_shared_fault_costs_no_host(self.node)
            self.outcome = "was not fit"
            self.is_final = True
            self._leave("it is not fit")
        else:
            self.world.agenda.after(0.5, self.node.happen, self._check_and_join, asked_at)

    def _join_ended(self, promise: Future[Joined]) -> None:
        if self.state != "joining" or not self.node.alive:
            return
        error = promise.exception()
        if error is not None:
            self._join_failed(error)
        else:
            self._begin_round(promise.result())

    def _join_failed(self, error: BaseException) -> None:
        self.world.checker.on_join_error(self.node, error)
        was_spare = isinstance(error, RendezvousGracefulExitError)
        verdict = "was not needed" if was_spare else "did not join"
        self.outcome = f"{verdict}: {str(error).splitlines()[0]}"

        is_closed_by_hand = self.node.session.follower.news.outcome == "closed"
        is_hopeless = isinstance(error, RendezvousGracefulExitError | RendezvousTimeoutError | RendezvousVetoError)
        self.is_final = is_closed_by_hand or is_hopeless
        self._leave("its join failed")

    def _begin_round(self, joined: Joined) -> None:
        self.joined = joined
        if supervisor.costs_restart(self._memory, follows_loss=joined.follows_loss):
            self._restarts_left -= 1
        self.world.checker.on_return(self.node, joined)

        self._memory = State()
        self._work = Work.RUNNING
        self._has_processes = True
        self._has_counted = False
        self._enter("running")
        self.crew = self.world.job.crew(joined.assignment.round_id, joined.assignment.member_count)
        self.world.agenda.after(self.world.rng.uniform(0.02, 0.3), self.node.happen, self._spawn, self.crew)

    def _spawn(self, crew: Crew) -> None:
        if self.state == "running" and self.crew is crew:
            crew.start(self)
            if seconds := self.world.plan.leave_notice:
                self.node.post(WorkersSaved(would_within=seconds))
            self.look()

    # --- running -----------------------------------------------------------------------------------------

    def workers_ended(self, crew: Crew, *, success: bool) -> None:
        """The workers of a round have ended here."""
        if crew is self.crew:
            self._work = Work.FINISHED if success else Work.FAILED
            self._has_processes = False
            if not success and crew.lost_member_at is None:
                self.faults += 1
            self.look()

    def stalled(self, crew: Crew, step: int) -> None:
        """The workers of a round have not got beyond this step for ``stall_timeout``."""
        if crew is self.crew and self.joined is not None and self.state == "running":
            self.node.post(WorkersStalled(Stall(rank=self.joined.assignment.rank, step=step, seconds=STALL_TIMEOUT)))

    @property
    def may_still_save(self) -> bool:
        """Its workers run, and have not saved in this round."""
        return self.state == "running" and self._work is Work.RUNNING and self.saved_in is not self.crew

    def _saved(self, crew: Crew | None) -> None:
        if crew is self.crew and self.state == "running" and self._work is not Work.FAILED:
            self.saved_in = crew
            self.node.post(WorkersSaved())

    @property
    def is_writing(self) -> bool:
        """Its workers are in the middle of a save."""
        return self.may_still_save and self.saves_in is self.crew and self.world.agenda.now < self.writes_until

    def _begin_save(self, crew: Crew) -> None:
        """Workers that hang write nothing. As the watcher of notices does, say when a soft notice is over here."""
        agenda = self.world.agenda
        plan = self.world.plan
        self.saves_in = crew
        out_of_time_at = self._notice_ends_at
        if not crew.hangs:
            is_slow = plan.slow_save and self.node.place == 0
            self.writes_until = agenda.now + (plan.slow_save if is_slow else self.world.rng.uniform(0.1, 8.0))
            agenda.at(self.writes_until, self.node.happen, self._saved, crew)
            out_of_time_at = max(out_of_time_at, self.writes_until + max(plan.exit_timeout, plan.leave_notice))

        if self.node.session.follower.workers.is_notice_soft:
            agenda.at(max(agenda.now, out_of_time_at), self.node.happen, self._run_out_of_time, crew)
            self.world.truth.disturb(min(out_of_time_at, self._notice_ends_at + supervisor.LONGEST_SAVE))

    def _run_out_of_time(self, crew: Crew) -> None:
        if crew is self.crew and self.state == "running":
            self.node.post(WorkersSaved(out_of_time=True))

    def look(self) -> None:
        """Something may have changed: the next turn of the monitor loop will see it."""
        session = self.node.session
        has_notice = self.state == "running" and session.follower.workers.notice is not None
        if has_notice and self.crew is not None and self.saves_in is not self.crew:
            self._begin_save(self.crew)

        if self._looking or not self.node.alive:
            return
        if self._is_supervised and self._inputs() != self._seen:
            self._looking = True
            self.world.agenda.after(self.world.rng.random() * MONITOR_INTERVAL, self.node.happen, self._monitor)

    @property
    def _is_supervised(self) -> bool:
        return self.state in ("running", "stopping", "barrier")

    def _inputs(self) -> object:
        """All that the supervisor's order depends on, but for the time."""
        session = self.node.session
        crew = self.crew
        workers = self._work, self._has_processes, crew, crew is not None and crew.is_exit_barrier_open
        return workers, session.follower.news, self._notice_ends_at, session.error_for_user, self._sigterm_at

    @property
    def _notice_ends_at(self) -> float:
        """On the clock of the agenda; infinite without a notice."""
        workers = self.node.session.follower.workers
        is_replaced = workers.is_notice_soft and workers.own_notice is not None
        notices = (workers.own_notice,) if is_replaced else (workers.notice, workers.own_notice)
        deadlines = [notice.deadline for notice in notices if notice is not None]
        return self.node.clock.virtual(min(deadlines, default=math.inf))

    def _wake(self, at: float) -> None:
        if at == self._wake_at:
            self._seen = None
            self._wake_at = math.inf
            self.look()

    def _monitor(self) -> None:
        now = self.world.agenda.now
        if now < self.deaf_until:
            self.world.agenda.at(self.deaf_until + MONITOR_INTERVAL, self.node.happen, self._monitor)
            return

        while self._is_supervised:
            self._seen = self._inputs()
            self._memory, order = supervisor.supervise(self._memory, self._facts(now), self._limits)
            if isinstance(order, supervisor.GoOn | supervisor.Wait):
                until = order.until if isinstance(order, supervisor.Wait) else self._notice_ends_at
                if now < until < math.inf and until != self._wake_at:
                    self._wake_at = until
                    self.world.agenda.at(until, self.node.happen, self._wake, until)
                break
            self._carry_out(order)
        self._looking = False
        self._report_open_barrier()
        self.look()

    def _report_open_barrier(self) -> None:
        if self.state != "barrier" or self._has_counted:
            return
        if self.crew is not None and self.crew.is_exit_barrier_open:
            self._has_counted = True
            self.node.post(Finish(self.crew.world))

    def _facts(self, now: float) -> Facts:
        session = self.node.session
        is_slow = self.state == "stopping" and self._has_processes and self.world.plan.slow_stop > 0
        return Facts(
            now=now,
            news=session.follower.news,
            work=self._work,
            has_workers=self._has_processes,
            has_processes=self._has_processes,
            workers_saving_at=now if is_slow else -math.inf,
            restarts_left=self._restarts_left,
            has_notice=self._notice_ends_at < math.inf,
            notice_ends_at=self._notice_ends_at,
            got_sigterm_at=self._sigterm_at,
            store_error=session.error_for_user,
            hosts_round_store=self.joined is not None and self.joined.assignment.rank == 0,
        )

    def _carry_out(self, order: supervisor.Order) -> None:
        match order:
            case supervisor.ReportEnd(work=Work.FINISHED):
                self._finish()
            case supervisor.ReportEnd(work=Work.GAVE_UP):
                self._saved(self.crew)
            case supervisor.ReportEnd(lacks_needed_restart=True) if self.world.plan.closes_at_once:
                self._shutdown("failed", "workers failed")
            case supervisor.ReportEnd():
                self._report()
            case supervisor.ReportStop():
                self._report(stopped=True)
            case supervisor.Terminate():
                self._terminate()
            case supervisor.Kill():
                self._has_processes = False
            case supervisor.Rejoin():
                self._report()
                self._check_and_join()
            case Exit():
                self._exit(order)

    def preempt(self, seconds: float) -> None:
        """SIGTERM to the launcher and its workers, with ``leave_notice``."""
        if self.state != "running" or self.crew is None:
            self.leave("was preempted")
            return
        self._sigterm_at = self.world.agenda.now
        self.was_preempted = True
        self.node.post(Notice(seconds=seconds, reason="it is preempted"))
        self._note_own_loss()
        self.crew.give_up(self)

    def _terminate(self) -> None:
        self._enter("stopping")
        self._report_evidence()
        self._stop_workers()
        if self._has_processes:
            seconds = self.world.rng.uniform(0.02, max(0.3, self.world.plan.slow_stop))
            self.world.agenda.after(seconds, self.node.happen, self._processes_ended, self.crew)

    def _processes_ended(self, crew: Crew) -> None:
        if crew is self.crew:
            self._has_processes = False
            self.look()

    def _report_evidence(self) -> None:
        assert self.crew is not None
        assert self.joined is not None
        if self.crew.hangs and self.node.session.follower.news.restart is Restart.STALL:
            rank = self.joined.assignment.rank
            waits = self.crew.hung is not self
            place = Place(rank=rank, where="all_reduce" if waits else "__next__", waits=waits)
            self.node.post(
                WorkersStalled(Stall(rank=rank, step=7 if waits else 8, seconds=STALL_TIMEOUT, places=(place,)))
            )
        self._report()

    def _report(self, *, stopped: bool = False) -> None:
        assert self.crew is not None
        failure = None
        if self in self.crew.raised:
            failure = self._own_failure()
        elif self._work is Work.FAILED:
            failure = LOST_PEER

        final = self._memory.lacks_needed_restart
        allowed = self.world.plan.max_restarts
        self.node.post(WorkersEnded(None, failure, final=final, stopped=stopped, allowed=allowed))

    def _own_failure(self) -> WorkerFailure:
        if self.node.place in self.world.job.without_memory:
            return NO_MEMORY
        gpu_fault = self.world.job.bad_gpus.get(self.node.place)
        if gpu_fault is None:
            return CRASH
        return BAD_GPU_BY_HOOKS if gpu_fault.by_hooks else BAD_GPU

    def _stop_workers(self) -> None:
        if self.crew is not None:
            self.crew.stop(self)

    def _note_own_loss(self) -> None:
        if self.crew is not None and self.state == "running":
            self.crew.lose_member()

    # --- ending ------------------------------------------------------------------------------------------

    def _finish(self) -> None:
        self._enter("barrier")
        self.node.post(Finish(rejoins=True))
        assert self.crew is not None
        assert self.joined is not None
        self.finished = self.joined.assignment.round_id
        self.finished_at = self.world.agenda.now
        self.crew.enter_exit_barrier(self)

    def _exit(self, order: Exit) -> None:
        outcome = self.node.session.follower.news.outcome
        if order.status == 0:
            self.world.checker[TrueSuccess].on_success(self.node)
            self._shutdown("success", "workers succeeded")
        elif order.ending is Ending.NO_RESTART or (outcome == "failed" and self._work is Work.FAILED):
            self._shutdown("failed", "workers failed")
        elif order.ending is Ending.FINISH_TIMEOUT:
            self._enter("closing")
            self.outcome = "finished; the job: unknown"
            self.is_final = True
            self._depart(self.world.agenda.now + self.world.plan.close_timeout)
        else:
            self.outcome = f"{order.ending.value}; the job: {outcome or 'unknown'}"
            is_done = self._memory.work is Work.FINISHED
            self.is_final = outcome == "closed" or order.ending is Ending.SIGTERM or (is_done and outcome is None)
            self._leave(order.ending.value, "preempted" if order.ending is Ending.SIGTERM else "other")

    def _depart(self, deadline: float) -> None:
        """Leave when the leader has noted the report, as :meth:`rdzv_core.DynamicRendezvousHandler.end` does."""
        if self.node.session.follower.may_leave_without_loss or self.world.agenda.now >= deadline:
            self._leave("workers succeeded", "finish_timeout")
        else:
            self.world.agenda.after(MONITOR_INTERVAL, self.node.happen, self._depart, deadline)

    def _shutdown(self, outcome: str, reason: str) -> None:
        """``shutdown()``, as :meth:`rdzv_core.DynamicRendezvousHandler.end` does it."""
        self._enter("closing")
        self.outcome = outcome
        self.world.truth.disturb(self.world.agenda.now + self.shutdown_delay)
        self.world.agenda.after(self.shutdown_delay, self.node.happen, self._close, outcome, reason)

    def _close(self, outcome: str, reason: str) -> None:
        if self.state != "closing":
            return
        promise: Future[bool] = Future()
        promise.add_done_callback(lambda _: self._closed(promise, reason))
        self.node.post(Close(outcome, reason, True, self.world.plan.close_timeout, promise))

    def _closed(self, promise: Future[bool], reason: str) -> None:
        self.could_close = promise.exception() is None
        self._leave(reason)

    def _leave(self, reason: str, kind: LeaveKind = "other") -> None:
        if self.state in ("leaving", "gone"):
            return
        self._enter("leaving")
        self.node.post(LeaveOrder(reason, LEAVE_SECONDS, kind))

    def leave(self, reason: str) -> None:
        """SIGTERM without ``leave_notice``: the node counts as lost at once, and withdraws after its workers."""
        if self.state in ("leaving", "gone"):
            return
        self.outcome = self.outcome or reason
        self.could_close = False
        self.was_preempted = True
        self._note_own_loss()

        seconds = self.world.rng.uniform(0.0, max(0.5, self.world.plan.slow_stop))
        self.world.agenda.after(seconds, self._stop_workers)

        # A launcher that does not know the processes of its workers withdraws at once, and so does one with a notice.
        knows_workers = self._is_supervised and self.world.rng.random() < 0.5
        if not knows_workers or self._notice_ends_at < math.inf:
            self._leave(reason, "preempted")
            return

        leave = LeaveOrder(reason, LEAVE_SECONDS, "preempted")
        self._enter("leaving")
        self.node.post(LeaveLater(leave, self._limits.shutdown_timeout))
        self.world.agenda.after(seconds, self.node.happen, self.node.post, leave)

    def session_ended(self) -> None:
        """The session is over, and with it the process."""
        if self.state != "gone":
            self._enter("gone")
            self._stop_workers()

    def died(self, *, orphans: bool) -> None:
        """SIGKILL."""
        self._note_own_loss()
        self.state = "gone"
        self.outcome = "killed"
        if not orphans:
            self._stop_workers()
