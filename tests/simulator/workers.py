"""The workers: what a round of training does, and what breaks it."""

from __future__ import annotations

from random import Random
from typing import TYPE_CHECKING

from tests.simulator.agenda import Agenda
from tests.simulator.plan import STALL_TIMEOUT, BadHost, Bug

if TYPE_CHECKING:
    from tests.simulator.agent import Agent

__all__ = ["Crew", "Workload"]

SHORTEST_WORK = 0.3
COLLECTIVE_TIMEOUT = 60.0
"""Seconds after which workers that hang in a collective fail, as they do with NCCL's watchdog."""


class Workload:
    """The work of the whole run. What one round has done need not be done by the next."""

    def __init__(self, agenda: Agenda, rng: Random, *, work: float, uneven: float, collective: str) -> None:
        self.agenda = agenda
        self.rng = rng
        self.work = work
        self.uneven = uneven
        self.collective = collective
        self.bad_until: dict[int, float] = {}
        """By place: until when its workers fail soon after each start."""
        self.bad_gpus: dict[int, BadHost] = {}
        self.without_memory: set[int] = set()
        self.bug: Bug | None = None
        self.unfit_until: dict[int, float] = {}
        """By place: until when its checks fail."""
        self._crews: dict[str, Crew] = {}

    def crew(self, round_id: str, world: int) -> Crew:
        """The workers of a round."""
        if round_id not in self._crews:
            self._crews[round_id] = Crew(self, world)
        return self._crews[round_id]


class Crew:
    """The workers of one round on all its nodes, and the exit barrier of their launchers."""

    def __init__(self, job: Workload, world: int) -> None:
        self.job = job
        self.world = world
        self.broken = self.hangs = False
        self.lost_member_at: float | None = None
        """When a launcher died or left, if nothing else had gone wrong before."""
        self.began: float | None = None
        self._running: list[Agent] = []
        self.hung: Agent | None = None
        self.raised: list[Agent] = []
        """Those with an error of their own."""
        self._ended = 0
        self._barrier: list[Agent] = []
        self._host_gone = False

    def start(self, agent: Agent) -> None:
        """The workers of one node begin."""
        job = self.job
        self._running.append(agent)
        if job.agenda.now < job.bad_until.get(agent.node.place, 0.0) or self._meets_bug(agent):
            job.agenda.after(job.rng.uniform(0.4, 2.0), self._raise, agent)
        if self.broken:
            self._fail_as_victim(agent)
        elif len(self._running) + self._ended == self.world:
            self.began = job.agenda.now
            early = job.rng.randrange(self.world)
            for number, member in enumerate(self._running):
                ahead = job.uneven * job.rng.random() if number == early else 0.0
                seconds = max(SHORTEST_WORK, job.work - ahead) + job.rng.uniform(0.0, 0.3)
                job.agenda.after(seconds, self._succeed, member)
        elif len(self._running) == 1:
            job.agenda.after(COLLECTIVE_TIMEOUT, self._time_out_start)

    def _meets_bug(self, agent: Agent) -> bool:
        bug = self.job.bug
        joined = agent.joined
        if bug is None or joined is None or self.job.agenda.now >= bug.at + bug.seconds:
            return False
        bad_rank = joined.assignment.round % self.world if bug.moves else 0
        return joined.assignment.rank == bad_rank

    def stop(self, agent: Agent) -> None:
        """The workers of one node are stopped, or have died."""
        if agent not in self._running:
            return
        self._running.remove(agent)
        self._break()

    def lose_member(self) -> None:
        """The launcher of a member dies, or is told to leave."""
        was_over = self.broken or self.hangs or self.has_finished
        if self.lost_member_at is None and not was_over:
            self.lost_member_at = self.job.agenda.now

    @property
    def is_at_work(self) -> bool:
        """The workers of all nodes progress."""
        return len(self._running) == self.world and not self.broken and not self.hangs

    def hang(self, agent: Agent) -> None:
        """A worker of this node hangs. If nobody ends the round, the collective times out."""
        if not self.is_at_work:
            return
        self.hangs = True
        self.hung = agent
        for member in self._running:
            step = 8 if member is agent else 7
            self.job.agenda.after(STALL_TIMEOUT, member.node.happen, member.stalled, self, step)
            self.job.agenda.after(COLLECTIVE_TIMEOUT, self._exit, member)

    def _time_out_start(self) -> None:
        if self.began is None:
            self._break()

    def _break(self) -> None:
        if self.broken:
            return
        self.broken = True
        if self.began is not None:
            self.job.work = max(SHORTEST_WORK, self.job.work - (self.job.agenda.now - self.began))
        if self.job.collective != "independent" or self.began is None:
            for agent in self._running:
                self._fail_as_victim(agent)

    def _fail_as_victim(self, agent: Agent) -> None:
        job = self.job
        hangs = job.collective == "hang"
        job.agenda.after(COLLECTIVE_TIMEOUT if hangs else job.rng.uniform(0.1, 2.0), self._exit, agent)

    def fail(self, agent: Agent) -> None:
        """A worker of this node fails."""
        if agent in self._running:
            self.raised.append(agent)
            self._exit(agent)

    def _raise(self, agent: Agent) -> None:
        """A worker closes its connections and is slow to exit, so its peers may exit first."""
        if agent in self._running:
            self.raised.append(agent)
            self._break()
            self.job.agenda.after(1.0, self._exit, agent)

    def _exit(self, agent: Agent) -> None:
        if agent in self._running:
            self._running.remove(agent)
            self._break()
            agent.workers_ended(self, success=False)

    def give_up(self, agent: Agent) -> None:
        """The workers of this node exit with 0, and their work is not done."""
        if agent in self._running:
            self.stop(agent)
            agent.workers_ended(self, success=True)

    @property
    def has_finished(self) -> bool:
        """The truth: the workers of all nodes have done all their work."""
        return self._ended == self.world

    def _succeed(self, agent: Agent) -> None:
        if agent.is_writing and agent.crew is self:
            self.job.agenda.at(agent.writes_until, self._succeed, agent)
            return
        is_unharmed = not self.broken or (self.job.collective == "independent" and agent not in self.raised)
        if agent in self._running and not self.hangs and is_unharmed:
            self._running.remove(agent)
            self._ended += 1
            if self._ended == self.world:
                self.job.work = SHORTEST_WORK
            agent.workers_ended(self, success=True)

    # --- the exit barrier --------------------------------------------------------------------------------

    def enter_exit_barrier(self, agent: Agent) -> None:
        """A launcher comes to the exit barrier."""
        self._barrier.append(agent)
        if self.is_exit_barrier_open:
            for waiting in self._barrier:
                waiting.look()

    def host_died(self) -> None:
        """The node that serves the store of this round is gone, and the count of the barrier with it."""
        self._host_gone = True

    @property
    def is_exit_barrier_open(self) -> bool:
        """The exit barrier has counted all members."""
        return not self._host_gone and len(self._barrier) >= self.world
