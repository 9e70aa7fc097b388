"""The launcher on a node, as torch's elastic agent behaves: join, run workers, ask, restart, and the exit barrier."""

from __future__ import annotations

from concurrent.futures import Future
from typing import TYPE_CHECKING

from rdzv_core.dynamic.engine.orders import Close, Finish, Join, Joined, WorkersEnded, WorkersSaved, WorkersStalled
from rdzv_core.dynamic.engine.orders import Leave as LeaveOrder
from rdzv_core.dynamic.machine.causes import STALLED
from rdzv_core.dynamic.machine.report import Notice, Place, Stall
from rdzv_core.errors import RendezvousGracefulExitError, RendezvousTimeoutError, RendezvousVetoError
from tests.simulator.job import Crew
from tests.simulator.plan import STALL_TIMEOUT

if TYPE_CHECKING:
    from tests.simulator.node import Node

__all__ = ["Agent"]

MONITOR_INTERVAL = 0.1
"""Seconds between two looks at workers and at ``num_nodes_waiting()``; torch's default."""

LEAVE_SECONDS = 2.0


class Agent:
    """One launcher.

    Attributes:
        state: ``joining``, ``running``, ``stopping``, ``barrier``, ``closing``, ``leaving`` or ``gone``.
        since: Since when it is in that state.
        deaf: The main thread is stuck.
        outcome: How it ended, for people.
    """

    def __init__(self, node: Node) -> None:
        self.node = node
        self.world = node.world
        self.state = "new"
        self.since = node.world.agenda.now
        self.deaf_until = 0.0
        self.outcome = ""
        self.joined: Joined | None = None
        self.crew: Crew | None = None
        self.is_final = False
        """Nobody starts it again: its job ended well without it, or nobody else came for the whole join timeout."""
        self.shutdown_delay = 0.0
        self.finished = ""
        """The round in which its workers have succeeded."""
        self.could_close = True
        """The store answered when the run was to be closed, and nobody stopped this launcher before."""
        self.saves_in: Crew | None = None
        """The round in which its workers have begun to save after a notice."""
        self.saved_in: Crew | None = None
        self._joined_well = False
        self._restarts_left = node.world.plan.max_restarts
        self._workers: str | None = None
        self._got_sigterm = self._has_counted = self._is_impatient = False
        self._looking = False

    def _turn(self, state: str) -> None:
        self.state = state
        self.since = self.world.agenda.now
        if self.world.transcript is not None:
            self.world.transcript.agent(self.node, state)

    @property
    def is_in_round(self) -> bool:
        """It has returned from a round, and has neither gone back to the barrier nor left."""
        return self.state in ("running", "stopping", "barrier", "closing")

    # --- joining -----------------------------------------------------------------------------------------

    def join(self) -> None:
        """``next_rendezvous()``."""
        self._turn("joining")
        self._joined_well = False
        self.joined = self.crew = self._workers = None
        promise: Future[Joined] = Future()
        promise.add_done_callback(self.world.guarded(self._join_ended))
        self.world.laws.joins(self.node)
        self.node.post(Join(self.world.plan.join_timeout, promise))

    def _join_ended(self, promise: Future[Joined]) -> None:
        if self.state != "joining" or not self.node.alive:
            return
        error = promise.exception()
        if error is not None:
            self.world.laws.join_failed(self.node, error)
            spare = isinstance(error, RendezvousGracefulExitError)
            self.outcome = f"{'was not needed' if spare else 'did not join'}: {str(error).splitlines()[0]}"
            by_hand = self.node.session.follower.outcome == "closed"
            self.is_final = spare or by_hand or isinstance(error, RendezvousTimeoutError | RendezvousVetoError)
            self._leave("its join failed")
            return
        self.joined = joined = promise.result()
        self.world.laws.returned(self.node, joined)
        self._joined_well = True
        self._turn("running")
        self.crew = self.world.job.crew(joined.seat.round_id, joined.seat.world)
        self.world.agenda.after(self.world.chance.uniform(0.02, 0.3), self.node.happen, self._spawn, self.crew)

    def _spawn(self, crew: Crew) -> None:
        if self.state == "running" and self.crew is crew:
            crew.start(self)
            self.look()

    # --- running -----------------------------------------------------------------------------------------

    def workers_ended(self, crew: Crew, *, success: bool) -> None:
        """The workers of a round have ended here."""
        if crew is self.crew:
            self._workers = "succeeded" if success else "failed"
            self.look()

    def stalled(self, crew: Crew, step: int) -> None:
        """The workers of a round have not got beyond this step for ``stall_timeout``."""
        if crew is self.crew and self.joined is not None and self.state == "running":
            self.node.post(WorkersStalled(Stall(rank=self.joined.seat.rank, step=step, seconds=STALL_TIMEOUT)))

    def _saved(self, crew: Crew | None) -> None:
        if crew is self.crew and self.state == "running":
            self.saved_in = crew
            self.node.post(WorkersSaved())

    def look(self) -> None:
        """Something may have changed: the next turn of the monitor loop will see it."""
        session = self.node.session
        if self.state == "running" and session.follower.workers.notice is not None and self.saves_in is not self.crew:
            self.saves_in = self.crew
            self.world.agenda.after(self.world.chance.uniform(0.1, 8.0), self.node.happen, self._saved, self.crew)
        has_ended = self._workers in ("succeeded", "failed")
        news = (self.state == "running" and (has_ended or self._must_restart or session.failure)) or (
            self.state == "barrier" and (self._may_go or self._sees_all_finished)
        )
        if news and not self._looking and self.node.alive:
            self._looking = True
            self.world.agenda.after(self.world.chance.random() * MONITOR_INTERVAL, self.node.happen, self._monitor)

    def _monitor(self) -> None:
        now, session = self.world.agenda.now, self.node.session
        if now < self.deaf_until:
            self.world.agenda.at(self.deaf_until + MONITOR_INTERVAL, self.node.happen, self._monitor)
            return
        self._looking = False
        if self.state == "running":
            if self._workers == "succeeded" and not self._may_finish():
                self._workers = "gave up"
                self._saved(self.crew)
            if self._workers == "succeeded":
                self._finish()
            elif self._workers == "failed":
                if self._restarts_left:
                    self._restarts_left -= 1
                    self._restart()
                else:
                    self._shutdown("failed", "workers failed")
            elif session.failure is not None:
                self._shutdown("failed", "the store was away for too long")
            elif self._must_restart:
                self._restart()
        elif self.state == "barrier" and self._may_go:
            self._pass_barrier()
        elif self.state == "barrier" and self.crew is not None and self._sees_all_finished:
            self._has_counted = True
            self.node.post(Finish(self.crew.world))

    def preempt(self, seconds: float) -> None:
        """SIGTERM to the launcher and its workers, with ``leave_notice``."""
        if self.state != "running" or self.crew is None:
            self.leave("was preempted")
            return
        self._got_sigterm = True
        self.node.post(Notice(seconds=seconds, reason="it is preempted"))
        self.crew.give_up(self)

    def _may_finish(self) -> bool:
        return self.node.session.follower.may_finish and not self._got_sigterm

    @property
    def _must_restart(self) -> bool:
        return self.node.session.follower.waiting > 0 or (self._workers == "gave up" and self._may_finish())

    def _restart(self) -> None:
        self._turn("stopping")
        self._report_evidence()
        self._stop_workers()
        slowest = max(0.3, self.world.plan.slow_stop)
        self.world.agenda.after(self.world.chance.uniform(0.02, slowest), self.node.happen, self._again)

    def _report_evidence(self) -> None:
        assert self.crew is not None
        assert self.joined is not None
        if self.crew.hangs and (self.node.session.follower.told or "").startswith(STALLED):
            rank, waits = self.joined.seat.rank, self.crew.hung is not self
            place = Place(rank=rank, where="all_reduce" if waits else "__next__", waits=waits)
            self.node.post(
                WorkersStalled(Stall(rank=rank, step=7 if waits else 8, seconds=STALL_TIMEOUT, places=(place,)))
            )
        lost_peer = "Connection closed by peer" if self._workers == "failed" else ""
        self.node.post(WorkersEnded(None, "it crashed" if self in self.crew.raised else lost_peer))

    def _again(self) -> None:
        if self.state == "stopping":
            self.join()

    def _stop_workers(self) -> None:
        if self.crew is not None:
            self.crew.stop(self)

    # --- ending ------------------------------------------------------------------------------------------

    def _finish(self) -> None:
        self._turn("barrier")
        self.node.post(Finish())
        assert self.crew is not None
        assert self.joined is not None
        self.finished = self.joined.seat.round_id
        self.crew.sign_in(self)
        if self.world.plan.finish_timeout is not None:
            self.world.agenda.after(self.world.plan.finish_timeout, self.node.happen, self._lose_patience)
        self.look()

    def _lose_patience(self) -> None:
        self._is_impatient = True
        self.look()

    @property
    def _sees_all_finished(self) -> bool:
        return self.crew is not None and self.crew.open and not self._has_counted

    @property
    def _may_go(self) -> bool:
        session = self.node.session
        is_needed = self.joined is not None and self.joined.seat.rank == 0 and not session.follower.released
        leaves_early = self._is_impatient and session.follower.may_depart and not is_needed
        return bool(session.follower.outcome or session.failure or leaves_early)

    def _pass_barrier(self) -> None:
        outcome = self.node.session.follower.outcome
        if outcome == "success":
            self.world.laws.succeeded(self.node)
            self._shutdown("success", "workers succeeded")
        else:
            self.outcome, self.is_final = f"finished; the job: {outcome or 'unknown'}", outcome is None
            self._leave("workers succeeded")

    def _shutdown(self, outcome: str, reason: str) -> None:
        """``shutdown()``, as :meth:`rdzv_core.DynamicRendezvousHandler.end` does it."""
        self._turn("closing")
        self._stop_workers()
        self.outcome = outcome
        self.world.laws.disturb(self.world.agenda.now + self.shutdown_delay)
        self.world.agenda.after(self.shutdown_delay, self.node.happen, self._close, outcome, reason)

    def _close(self, outcome: str, reason: str) -> None:
        if self.state != "closing":
            return
        if not self._joined_well or self.node.session.follower.left_behind is not None:
            self._leave(reason)
            return
        promise: Future[bool] = Future()
        promise.add_done_callback(lambda _: self._closed(promise, reason))
        self.node.post(Close(outcome, reason, True, self.world.plan.close_timeout, promise))

    def _closed(self, promise: Future[bool], reason: str) -> None:
        self.could_close = promise.exception() is None
        self._leave(reason)

    def _leave(self, reason: str) -> None:
        if self.state in ("leaving", "gone"):
            return
        self._turn("leaving")
        self.node.post(LeaveOrder(reason, LEAVE_SECONDS))

    def leave(self, reason: str) -> None:
        """SIGTERM: withdraw at once; the workers are stopped a moment later."""
        if self.state in ("leaving", "gone"):
            return
        self.outcome = self.outcome or reason
        self.could_close = False
        self._leave(reason)
        self.world.agenda.after(self.world.chance.uniform(0.0, 0.5), self._stop_workers)

    def session_ended(self) -> None:
        """The session is over, and with it the process."""
        if self.state != "gone":
            self._turn("gone")
            self._stop_workers()

    def died(self, *, orphans: bool) -> None:
        """SIGKILL."""
        self.state = "gone"
        self.outcome = "killed"
        if not orphans:
            self._stop_workers()
