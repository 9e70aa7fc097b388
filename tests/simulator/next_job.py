"""Ends the first job, and starts a second one under its run id."""

from __future__ import annotations

import math
from typing import TYPE_CHECKING

from rdzv_engine.machine.state.jobs import Job
from rdzv_engine.machine.state.record import COMMAND_ATTRIBUTE, ORIGIN_ATTRIBUTE
from rdzv_engine.machine.state.register import Register
from tests.simulator.faults import schedule
from tests.simulator.plan import Crash, FailWorkers, Leave, NextJob, OutsideWrite, Pause, PowerOff

if TYPE_CHECKING:
    from tests.simulator.node import Node
    from tests.simulator.world import World

__all__ = ["SecondJob"]

FIRST_COMMAND = "aaaaaaaa"
SECOND_COMMAND = "bbbbbbbb"

FAULT_BY_END = {"failure": FailWorkers, "signal": Leave, "kill": Crash, "power": PowerOff}


class SecondJob:
    """Plays the ``next_job`` of a plan, if it has one."""

    def __init__(self, world: World) -> None:
        self._world = world
        self._plan = world.plan.next_job
        self.is_awaited = self._plan is not None
        self.began_at = math.inf
        self.found: Register | None = None
        """The register when the second job began."""
        self.nodes: set[Node] = set()
        self.frozen: list[Node] = []
        """The nodes of the first job that miss its end."""

        if self._plan is not None:
            world.agenda.at(self._plan.at, self._end_first, self._plan)

    @property
    def key(self) -> str:
        """The run key of a node that starts now."""
        if self._plan is None:
            return ""
        return self._plan.first_key if self.is_awaited else self._plan.second_key

    @property
    def has_had_round(self) -> bool:
        """A node of the second job has been a member."""
        truth = self._world.truth
        return any(self.nodes.intersection(truth.members(round_id)) for round_id in truth.rounds)

    def describe(self, node: Node) -> None:
        """Give a node that starts the command of its job."""
        if self._plan is None:
            return
        if not self.is_awaited:
            self.nodes.add(node)

        command = FIRST_COMMAND if self.is_awaited or self._plan.has_same_command else SECOND_COMMAND
        origin = Job(master_port=1, arguments_checksum=command).origin_json if self._plan.is_overridden else ""
        node.session.presence.add_attributes({COMMAND_ATTRIBUTE: command, ORIGIN_ATTRIBUTE: origin})

    def is_of_other_job(self, node: Node) -> bool:
        """Whether nodes of both jobs live, they may not share a round, and the run is not this node's."""
        survivors = [other for other in self.frozen if other.alive]
        if self._plan is None or not survivors:
            return False
        if self._plan.has_same_command or not self._plan.is_overridden:
            return False

        if self.has_had_round:
            return node in survivors
        is_first_job_back = not all(other.paused for other in survivors)
        return is_first_job_back and node not in survivors

    def _end_first(self, plan: NextJob) -> None:
        world = self._world
        now = world.agenda.now
        if plan.frozen_for:
            members = [node for node in world.nodes if node.assignment is not None]
            self.frozen = [*world.nodes] if plan.end == "suspend" else members[-1:]
        for node in self.frozen:
            schedule(world, Pause(at=now, node=node.place, seconds=plan.frozen_for))

        for node in world.nodes:
            if plan.end in FAULT_BY_END and node not in self.frozen:
                at = now + world.rng.uniform(0.0, plan.spread)
                schedule(world, FAULT_BY_END[plan.end](at=at, node=node.place))
        if plan.end == "close":
            schedule(world, OutsideWrite(at=now, close=True))
        self._await_end(plan)

    @property
    def _is_first_over(self) -> bool:
        world = self._world
        return not world.to_start and all(node in self.frozen and node.paused for node in world.nodes)

    def _await_end(self, plan: NextJob) -> None:
        if self._is_first_over:
            self._world.agenda.after(plan.after, self._begin, plan)
        else:
            self._world.agenda.after(0.5, self._await_end, plan)

    def _begin(self, plan: NextJob) -> None:
        if not self._is_first_over:
            self._await_end(plan)
            return

        self.is_awaited = False
        self.began_at = self._world.agenda.now
        self.found = self._world.register
        self._world.start_again(is_beside=plan.end == "suspend")
