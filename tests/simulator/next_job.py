"""Ends the first job, starts a second one under its run id, and checks that this one begins cleanly (I11)."""

from __future__ import annotations

from typing import TYPE_CHECKING

from rdzv_core.errors import RendezvousStateError
from rdzv_engine.machine.jobs import Job
from rdzv_engine.machine.record import COMMAND_ATTRIBUTE, ORIGIN_ATTRIBUTE
from rdzv_engine.machine.register import Register
from tests.simulator.faults import schedule
from tests.simulator.journal import Broken
from tests.simulator.plan import Crash, FailWorkers, Leave, Pause, PowerOff, Rival

if TYPE_CHECKING:
    from tests.simulator.node import Node
    from tests.simulator.world import World

__all__ = ["SecondJob"]

FIRST, SECOND = "aaaaaaaa", "bbbbbbbb"


class SecondJob:
    """Plays the ``next_job`` of a plan, if it has one."""

    def __init__(self, world: World) -> None:
        self._world, self._plan = world, world.plan.next_job
        self.is_awaited = self._plan is not None
        self._nodes: set[str] = set()
        self._frozen: list[Node] = []
        self._has_met = False
        self._has_late_sign_of_life = False
        self._found: Register | None = None
        if self._plan is not None:
            world.agenda.at(self._plan.at, self._end_first)

    @property
    def key(self) -> str:
        """The run key of a node that starts now."""
        return "" if self._plan is None else self._plan.first_key if self.is_awaited else self._plan.second_key

    def describe(self, node: Node) -> None:
        """Give a node that starts the command of its job."""
        if self._plan is None:
            return
        if not self.is_awaited:
            self._nodes.add(node.node_id)
        command = FIRST if self.is_awaited or self._plan.has_same_command else SECOND
        origin = Job(port=1, arguments=command).origin if self._plan.is_overridden else ""
        node.session.presence.describe({COMMAND_ATTRIBUTE: command, ORIGIN_ATTRIBUTE: origin})

    def _end_first(self) -> None:
        world, plan, now = self._world, self._plan, self._world.agenda.now
        assert plan is not None
        if plan.frozen_for:
            members = [node for node in world.nodes if node.assignment is not None]
            self._frozen = [*world.nodes] if plan.end == "suspend" else members[-1:]
        for node in self._frozen:
            schedule(world, Pause(at=now, node=node.place, seconds=plan.frozen_for))
        kinds = {"failure": FailWorkers, "signal": Leave, "kill": Crash, "power": PowerOff}
        for node in world.nodes:
            if plan.end in kinds and node not in self._frozen:
                schedule(world, kinds[plan.end](at=now + world.chance.uniform(0.0, plan.spread), node=node.place))
        if plan.end == "close":
            schedule(world, Rival(at=now, close=True))
        self._await_end()

    @property
    def _is_first_over(self) -> bool:
        world = self._world
        return not world.to_start and all(node in self._frozen and node.paused for node in world.nodes)

    def _await_end(self) -> None:
        assert self._plan is not None
        seconds, then = (self._plan.after, self._begin) if self._is_first_over else (0.5, self._await_end)
        self._world.agenda.after(seconds, then)

    def _begin(self) -> None:
        if not self._is_first_over:
            self._await_end()
            return
        self.is_awaited, self._found = False, self._world.register
        self._world.start_again(is_beside=self._plan is not None and self._plan.end == "suspend")

    @property
    def _must_begin_cleanly(self) -> bool:
        """The second job has had no round yet, and no node of the first has shown that it lives."""
        is_alone = all(node.paused for node in self._frozen)
        return not self._has_met and is_alone and self._world.data_lost_at is None

    def is_of_other_job(self, node: Node) -> bool:
        """Nodes of both jobs live, they may not share a round, and the run is not this node's."""
        plan, frozen = self._plan, [node for node in self._frozen if node.alive]
        if plan is None or not plan.is_overridden or plan.has_same_command or not frozen:
            return False
        return node in frozen if self._has_met else node not in frozen and not all(each.paused for each in frozen)

    def decided(self, register: Register, members: set[str]) -> None:
        """A round has formed."""
        if self._plan is None or self._nodes.isdisjoint(members):
            return
        found = self._found
        if self._must_begin_cleanly and found is not None and found.closed is None and found.round:
            if not self._plan.has_same_command and (register.round != 1 or not members <= self._nodes):
                raise Broken("I11", f"a job with another command begins in round {register.round}, with {members}")
            end = self._world.laws.closed.get(found.life)
            if self._plan.has_same_command and end is not None and end.is_abandoned and self._has_one_set_of_rules:
                raise Broken("I11", "a job with the same command has not gone on")
        self._has_met = True

    @property
    def _has_one_set_of_rules(self) -> bool:
        return all(place.min_nodes is None for place in self._world.plan.nodes)

    def record_renewed(self, node: Node) -> None:
        """The store has renewed a record. The network may have delayed that request until after its node's death."""
        has_begun = self._plan is not None and not self.is_awaited
        if has_begun and node.node_id not in self._nodes and not node.alive:
            self._has_late_sign_of_life = True

    def join_failed(self, node: Node, error: BaseException) -> None:
        """A node's join has raised."""
        if self._has_late_sign_of_life:
            return  # nobody can tell that from a node that lives
        is_refused = isinstance(error, RendezvousStateError) and self._has_one_set_of_rules
        if is_refused and node.node_id in self._nodes and self._must_begin_cleanly:
            raise Broken("I11", f"{node} is kept out, and no node of the first job lives: {error}")
