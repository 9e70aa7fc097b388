"""What can happen to a job. Wherever a fault takes an ``error``, None stands for a hang."""

from __future__ import annotations

import math
from collections.abc import Sequence
from random import Random
from string import ascii_lowercase
from typing import Literal

from benchmarks.support.scorecard.job import Fault, Interruption, Job, Node, RoundEnd
from rdzv_engine.machine.state.report import WorkerFailure
from tests.engine.node.bad_hosts import Defect
from tests.engine.node.worker_errors import raised

Place = float | Literal["all", "any"]
"""Whom a fault hits. A number is a fraction of the world size, so 0 is rank 0. With ``any``, it is drawn each time."""


class Transient(Fault):
    """An error that each restart clears."""

    def __init__(self, random: Random, steps: Sequence[int], error: WorkerFailure | None, place: Place) -> None:
        self.steps = steps
        self._random = _fork(random)
        self._error = error
        self._places = [random.random() if place == "any" else place for _ in steps]

    def strike(self, job: Job) -> Interruption:
        return _interrupt(job, self._places.pop(), self._error, self._random)


class NodeLoss(Fault):
    def __init__(self, step: int, place: float) -> None:
        self.steps = [step]
        self._place = place

    def strike(self, job: Job) -> Interruption:
        return Interruption(lost=_member_at(job, self._place))


class BadHost(Fault):
    """From ``step`` on, a machine ends each round that it is in, before the first step."""

    def __init__(self, random: Random, step: int, defect: Defect, place: float | Literal["spare"]) -> None:
        self.steps = [step]
        self._random = _fork(random)
        self._defect = defect
        self._place = place
        self._share_of_start = random.uniform(0.5, 1.0)
        self._machine: int | None = None

    def strike(self, job: Job) -> Interruption | None:
        node = self._choose_node(job)
        self._machine = node.machine
        job.bad_machines.add(node.machine)
        if node not in job.members:
            return None

        first = self._defect.first
        if first is not None and first != self._defect.error:
            return Interruption(crashes={node: first})
        return self._show_defect(job, node)

    def end_of_round(self, job: Job) -> RoundEnd | None:
        node = _member_on(job, self._machine)
        if node is None:
            return None
        return RoundEnd(self._share_of_start * job.setup.start_seconds, self._show_defect(job, node))

    def blocks(self, job: Job) -> bool:
        return _member_on(job, self._machine) is not None

    def _choose_node(self, job: Job) -> Node:
        if self._place == "spare":
            return job.nodes[-job.setup.spares]

        # If that member is bad already, take the next healthy one.
        member = _member_at(job, self._place)
        rank = job.members.index(member)
        candidates = job.members[rank:] + job.members[:rank]
        return next((node for node in candidates if job.is_healthy(node)), member)

    def _show_defect(self, job: Job, node: Node) -> Interruption:
        error = self._defect.error
        if self._defect.shows_on == "all":
            return _interrupt(job, "all", error, self._random)
        if self._defect.shows_on == "itself":
            return _interrupt_member(node, error)

        assert error is not None
        rank = job.members.index(node)
        neighbours = [job.members[(rank + offset) % len(job.members)] for offset in (-1, 1)]
        return Interruption(crashes=dict.fromkeys(neighbours, error))


class FlakyHost(Fault):
    """A machine trains, but keeps crashing."""

    def __init__(self, steps: Sequence[int], error: WorkerFailure, place: float) -> None:
        self.steps = steps
        self._error = error
        self._place = place
        self._machine: int | None = None

    def strike(self, job: Job) -> Interruption | None:
        if self._machine is None:
            self._machine = _member_at(job, self._place).machine
            job.bad_machines.add(self._machine)

        node = _member_on(job, self._machine)
        return None if node is None else _interrupt_member(node, self._error)


class Outage(Fault):
    """A service is down for 20 s to 20 minutes. Each round fails when it first needs that service."""

    def __init__(self, random: Random, step: int, error: WorkerFailure | None, place: Place) -> None:
        self.steps = [step]
        self._random = _fork(random)
        self._error = error
        self._place = place
        self._seconds = log_uniform(random, 20, 1200)
        self._steps_before_use = random.choice([0, 0, 10])

    def strike(self, job: Job) -> Interruption:
        self.over_at = job.now + self._seconds - self._seconds_before_use(job)
        return _interrupt(job, self._place, self._error, self._random)

    def end_of_round(self, job: Job) -> RoundEnd | None:
        if job.now >= self.over_at:
            return None
        return RoundEnd(self._seconds_before_use(job), _interrupt(job, self._place, self._error, self._random))

    def _seconds_before_use(self, job: Job) -> float:
        return job.setup.start_seconds + self._steps_before_use


class Bug(Fault):
    """The script can never pass this step."""

    is_hopeless = True

    def __init__(self, random: Random, step: int, error: WorkerFailure | None, place: Place) -> None:
        self._random = _fork(random)
        self._step = step
        self._error = error
        self._place = place

    def end_of_round(self, job: Job) -> RoundEnd:
        return RoundEnd(job.seconds_until(self._step), _interrupt(job, self._place, self._error, self._random))


class BugWithRandomText(Bug):
    """Its error quotes the name of a temporary file, so it never looks like the last error."""

    def __init__(self, random: Random, step: int, place: Place) -> None:
        super().__init__(random, step, None, place)

    def end_of_round(self, job: Job) -> RoundEnd:
        name = "".join(self._random.choices(ascii_lowercase, k=8))
        self._error = raised(f"FileNotFoundError: [Errno 2] No such file or directory: 'out/tmp{name}'")
        return super().end_of_round(job)


def log_uniform(random: Random, low: float, high: float) -> float:
    return math.exp(random.uniform(math.log(low), math.log(high)))


def _fork(random: Random) -> Random:
    """Give a fault its own generator, so that the number of rounds in one fault does not change another fault."""
    return Random(random.random())


def _member_at(job: Job, place: float) -> Node:
    return job.members[int(place * len(job.members))]


def _member_on(job: Job, machine: int | None) -> Node | None:
    return next((node for node in job.members if node.machine == machine), None)


def _interrupt(job: Job, place: Place, error: WorkerFailure | None, random: Random) -> Interruption:
    if place == "any":
        place = random.random()
    if place != "all":
        return _interrupt_member(_member_at(job, place), error)

    if error is None:
        return Interruption(is_hang=True)
    in_random_order = random.sample(job.members, len(job.members))
    return Interruption(crashes=dict.fromkeys(in_random_order, error))


def _interrupt_member(node: Node, error: WorkerFailure | None) -> Interruption:
    if error is None:
        return Interruption(is_hang=True, behind=node)
    return Interruption(crashes={node: error})
