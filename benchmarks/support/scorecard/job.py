"""The nodes and the training of one job, on a fake clock. A step takes one second."""

from __future__ import annotations

import math
from abc import ABC, abstractmethod
from collections import deque
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field
from itertools import count
from random import Random
from typing import NamedTuple

from rdzv_engine.machine.state.report import NO_REPORT, Report, WorkerFailure
from tests.engine.node.worker_errors import REMOTE, TIMEOUT

STEPS_PER_CHECKPOINT = 300
HANG_TIMEOUT = 300
NCCL_TIMEOUT = 600

REPLACEMENT_SECONDS = 300
"""The time that a scheduler needs to replace a node."""

CHANCE_OF_SAME_MACHINE = 0.3
"""A scheduler may put the replacement of a drained node on the same machine, with a new address."""

MOST_ROUNDS = 600
"""A job that needs more rounds counts as ended."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Setup:
    """The command, the script and the cluster of a job."""

    seed: int
    min_nodes: int
    max_nodes: int
    spares: int
    max_restarts: int
    has_long_job_options: bool
    """It sets ``drain_bad_nodes`` and the timeouts for hangs, as the README's long job does."""
    steps: int
    start_seconds: int
    """The time from the start of a round to its first step."""
    reports_steps: bool
    do_peers_fail: bool
    """The peers of a failed worker fail too. Otherwise they block, and use no restart."""
    gets_replacements: bool
    """A scheduler replaces each node that leaves."""


@dataclass(eq=False, slots=True, kw_only=True)
class Node:
    host: str
    machine: int
    """Identifies the hardware, which the engine cannot see."""
    restarts: int = 0
    resumed_at: int | None = None
    """The step at which its workers began, when they last reported steps."""
    last_round: int = 0
    report: Report = NO_REPORT


@dataclass(frozen=True, slots=True, kw_only=True)
class Interruption:
    """What ends a round early: crashes, a hang or a node loss. With none of these, it is a planned restart."""

    crashes: dict[Node, WorkerFailure] = field(default_factory=dict)
    """In the order in which they happen."""
    is_hang: bool = False
    behind: Node | None = None
    """In a hang, the member for which the others wait."""
    lost: Node | None = None


class RoundEnd(NamedTuple):
    seconds: float
    """Since the start of the round."""
    interruption: Interruption | None
    """None if the training has finished."""


@dataclass(frozen=True, slots=True, kw_only=True)
class PlayedRound:
    """A round that has ended early, as its launchers see it."""

    interruption: Interruption
    seconds: float
    resumed_at: int
    steps: int


class Arrival(NamedTuple):
    at: float
    node: Node


@dataclass(slots=True, kw_only=True)
class Score:
    has_finished: bool = False
    seconds: float = 0.0
    seconds_since_progress: float = 0.0
    """The time from the last new step to the end of a job that has not finished."""
    healthy_drained: int = 0
    moves_of_rank_0: int = 0
    """How often the training went on under another rank 0, although the last one was healthy."""


class Fault:
    """Something that happens to a job. It is tied to steps instead of times, so each policy meets the same faults."""

    steps: Sequence[int] = ()
    is_hopeless = False
    over_at = 0.0
    """For an outage: a round that begins at this time no longer meets it."""

    def strike(self, job: Job) -> Interruption | None:
        """Act when the training reaches one of ``steps`` for the first time."""
        return None

    def end_of_round(self, job: Job) -> RoundEnd | None:
        """Say when and how this fault ends the round that begins now; None if it does not."""
        return None

    def blocks(self, job: Job) -> bool:
        """Whether the present members can never train."""
        return False


class Job(ABC):
    """Plays the rounds of a job. A subclass decides what follows each of them."""

    def __init__(self, setup: Setup, faults: Sequence[Fault], hosts: Iterable[str] | None = None) -> None:
        self.setup = setup
        self.faults = faults
        self.score = Score()
        self.now = 0.0
        self.checkpoint = 0
        self.bad_machines: set[int] = set()
        self._dead_machines: set[int] = set()

        # Addresses decide the ranks. They are random, so a spare may take any rank.
        self._random = Random(f"nodes {setup.seed}")
        numbers = self._random.sample(range(1, 1000), 999)
        self._unused_hosts = iter(hosts or [f"host-{number:03}" for number in reversed(numbers)])
        self._unused_machines = count()

        self.nodes = [self._new_node() for _ in range(setup.max_nodes + setup.spares)]
        self.members = by_address(self.nodes[: setup.max_nodes])
        self.arrivals: deque[Arrival] = deque()

        strikes = [(step, fault) for fault in faults for step in fault.steps]
        self._strikes = deque(sorted(strikes, key=lambda strike: strike[0]))
        self._last_rank_0 = self.members[0]
        self._furthest_step = 0
        self._progressed_at = 0.0

    @abstractmethod
    def form_first_round(self) -> None:
        """Choose the first members."""

    @abstractmethod
    def restarts_before(self, deadline: float) -> bool:
        """Whether the running round gets a planned restart before ``deadline``. If so, set ``now`` to that moment."""

    @abstractmethod
    def form_next_round(self, last: PlayedRound) -> bool:
        """Choose the next members. Return False if the job ends instead."""

    # --- rounds ------------------------------------------------------------------------------------------

    def play(self) -> Score:
        while self._step_of_next_strike == 0:  # these faults exist before the job starts
            self._strike()
        self.form_first_round()

        for _ in range(MOST_ROUNDS):
            played = self._play_round()
            if played is None:
                self.score.has_finished = True
                break
            if not self.form_next_round(played):
                break

        self.score.seconds = self.now
        self.score.seconds_since_progress = self.now - self._progressed_at
        return self.score

    def _play_round(self) -> PlayedRound | None:
        """Run until the launchers notice an interruption. Return None if the training finishes."""
        began_at = self.now
        resumed_at = self.checkpoint
        seconds, interruption = self._run_workers()
        self.now = began_at + seconds

        steps = max(0, int(seconds - self.setup.start_seconds))
        if steps:
            self._note_training(last_step=resumed_at + steps)
        if interruption is None:
            return None

        if interruption.lost is not None:
            self._dead_machines.add(interruption.lost.machine)
            self.remove(interruption.lost)
        elif interruption.is_hang and self.setup.has_long_job_options:
            seconds += HANG_TIMEOUT
        elif interruption.is_hang:  # no launcher looks for hangs, so NCCL aborts the workers that wait
            seconds += NCCL_TIMEOUT
            waiting = [node for node in self.members if node is not interruption.behind]
            interruption = Interruption(crashes=dict.fromkeys(waiting, TIMEOUT))
        elif not interruption.crashes:  # workers save before a planned restart
            self.checkpoint = resumed_at + steps

        self.now = began_at + seconds
        return PlayedRound(interruption=interruption, seconds=seconds, resumed_at=resumed_at, steps=steps)

    def _run_workers(self) -> RoundEnd:
        began_at = self.now
        ends_by_faults = [end for fault in self.faults if (end := fault.end_of_round(self))]
        finish = RoundEnd(self.seconds_until(self.setup.steps), None)
        expected_end = min([*ends_by_faults, finish], key=lambda end: end.seconds)

        # A planned restart or a new fault may come before that end.
        while True:
            until_strike = self.seconds_until(self._step_of_next_strike)
            if self.restarts_before(began_at + min(expected_end.seconds, until_strike)):
                return RoundEnd(self.now - began_at, Interruption())
            if until_strike >= expected_end.seconds:
                return expected_end

            self.now = began_at + until_strike
            if interruption := self._strike():
                return RoundEnd(until_strike, interruption)

    def seconds_until(self, step: float) -> float:
        """The time from the start of a round to this step."""
        return self.setup.start_seconds + step - self.checkpoint

    @property
    def _step_of_next_strike(self) -> float:
        if not self._strikes:
            return math.inf
        step, _ = self._strikes[0]
        return step

    def _strike(self) -> Interruption | None:
        _, fault = self._strikes.popleft()
        return fault.strike(self)

    def _note_training(self, last_step: int) -> None:
        saves = (last_step - 1) // STEPS_PER_CHECKPOINT  # a fault in the last step prevents its save
        self.checkpoint = max(self.checkpoint, saves * STEPS_PER_CHECKPOINT)

        if last_step > self._furthest_step:
            self._furthest_step = last_step
            self._progressed_at = self.now

        rank_0 = self.members[0]
        if rank_0 is not self._last_rank_0 and self.is_healthy(self._last_rank_0):
            self.score.moves_of_rank_0 += 1
        self._last_rank_0 = rank_0

    def failures_of(self, interruption: Interruption) -> dict[Node, WorkerFailure]:
        """The crashes, followed by the failures of their victims."""
        crashes = interruption.crashes
        if not crashes or not self.setup.do_peers_fail:
            return crashes
        return crashes | {node: REMOTE for node in self.members if node not in crashes}

    # --- nodes -------------------------------------------------------------------------------------------

    def is_healthy(self, node: Node) -> bool:
        return node.machine not in self.bad_machines and node.machine not in self._dead_machines

    def has_no_restart_left(self, node: Node) -> bool:
        return node.restarts >= self.setup.max_restarts

    def remove(self, node: Node) -> None:
        """Let a node leave. A scheduler may then start a replacement."""
        self.nodes.remove(node)
        if not self.setup.gets_replacements:
            return

        replacement = self._new_node()
        picks_same_machine = self._random.random() < CHANCE_OF_SAME_MACHINE
        if picks_same_machine and node.machine not in self._dead_machines:
            replacement.machine = node.machine
        self.arrivals.append(Arrival(self.now + REPLACEMENT_SECONDS, replacement))

    @property
    def next_arrival_at(self) -> float:
        return self.arrivals[0].at if self.arrivals else math.inf

    def admit_arrivals(self) -> None:
        while self.next_arrival_at <= self.now:
            self.nodes.append(self.arrivals.popleft().node)

    def _new_node(self) -> Node:
        return Node(host=next(self._unused_hosts), machine=next(self._unused_machines))


def by_address(nodes: Iterable[Node]) -> list[Node]:
    return sorted(nodes, key=lambda node: node.host)
