"""Which jobs and faults are drawn. All frequencies and durations are assumptions: no cluster has supplied them.

A value that is listed twice in a choice is twice as likely.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from random import Random
from typing import NamedTuple

from benchmarks.support.scorecard.faults import (
    BadHost,
    Bug,
    BugWithRandomText,
    FlakyHost,
    NodeLoss,
    Outage,
    Place,
    Transient,
    log_uniform,
)
from benchmarks.support.scorecard.job import Fault, Setup
from rdzv_engine.machine.state.report import Evidence
from tests.engine.node import bad_hosts
from tests.engine.node.bad_hosts import BLAMED, Defect
from tests.engine.node.worker_errors import BUG, ECC, NO_MEMORY, OUTAGE, REMOTE, cuda, ended, raised

HOUR = 3600
DAY = 24 * HOUR
EARLIEST_STEP = 600
"""A fault that interrupts the training comes after the first checkpoint."""

HANG = None
NVLINK = cuda("uncorrectable NVLink error detected during the execution")
ILLEGAL_ACCESS = cuda("an illegal memory access was encountered")
SEGFAULT = ended("was killed by SIGSEGV", Evidence.OWN_ERROR)
BAD_SAMPLE = raised("ValueError: the image is truncated")
DISK_ERROR = raised("OSError: [Errno 5] Input/output error")

BROKEN_GPUS = {"ECC": Defect(first=ECC, error=ECC), "NVLink": Defect(first=NVLINK, error=NVLINK)}

# The added kind misleads each rule that trusts the place of an error. The tests lack it, because jobs may end of it.
UNBLAMED = bad_hosts.UNBLAMED | {"dead link that only neighbours report": Defect(error=REMOTE, shows_on="neighbours")}


class Scenario(NamedTuple):
    family: str
    setup: Setup
    faults: list[Fault]


def draw(seed: int, family: str | None = None) -> Scenario:
    """Return the job of a seed. Its faults keep state, so draw it again for each play."""
    if family is None:
        family = list(FAMILIES)[seed % len(FAMILIES)]
    random = Random(seed)
    setup = _draw_setup(random, seed, family)
    return Scenario(family, setup, (FAMILIES | EXTRA_FAMILIES)[family](random, setup))


def _draw_setup(random: Random, seed: int, family: str) -> Setup:
    size = random.choice([2, 2, 4, 4, 8, 8, 16, 32, 64])
    spares = random.choice([1, 2] if family == "bad spare" else [0, 1, 1, 1, 2, 2, None, None])
    has_range = spares is None
    return Setup(
        seed=seed,
        min_nodes=max(2, size // 2) if has_range else size,
        max_nodes=max(3, size) if has_range else size,
        spares=spares or 0,
        reports_steps=random.random() < 0.5,
        start_seconds=random.choice([5, 20, 60, 120, 300]),
        max_restarts=random.choice([3, 100, 100]),
        has_long_job_options=random.random() < 0.75,
        do_peers_fail=random.random() < 0.3,
        gets_replacements=random.random() < 0.4,
        steps=21 * DAY if family == "three weeks" else 12 * HOUR,
    )


# --- parts of faults -----------------------------------------------------------------------------------------


def _early_step(random: Random) -> int:
    return random.randrange(EARLIEST_STEP, 4 * HOUR)


def _some_steps(random: Random, setup: Setup, count: int) -> list[int]:
    return [random.randrange(EARLIEST_STEP, setup.steps) for _ in range(count)]


def _poisson_steps(random: Random, setup: Setup, mean_gap: float, after: int = 0) -> list[int]:
    steps: list[int] = []
    step = after
    while True:
        step += 1 + int(random.expovariate(1 / mean_gap))
        if step >= setup.steps:
            return steps
        steps.append(step)


def _place_among(random: Random, *places: Place) -> Place:
    return random.choice(places)


def _defect_among(random: Random, defects: Mapping[str, Defect]) -> Defect:
    return random.choice(list(defects.values()))


def _any_defect(random: Random) -> Defect:
    is_gpu_broken = random.random() < 0.3
    return _defect_among(random, BROKEN_GPUS if is_gpu_broken else BLAMED | UNBLAMED)


def _bad_member(random: Random, defect: Defect) -> BadHost:
    step = _early_step(random) if defect.first else 0
    return BadHost(random, step, defect, place=random.random())


def _outages(random: Random, setup: Setup, place: Place) -> list[Fault]:
    usual_error, rare_error = random.choices([OUTAGE, OUTAGE, DISK_ERROR, HANG], k=2)
    outages: list[Fault] = []
    for step in _some_steps(random, setup, count=random.choice([1, 1, 2, 4])):
        error = rare_error if random.random() < 0.25 else usual_error
        outages.append(Outage(random, step, error, place))
    return outages


# --- the families of faults ----------------------------------------------------------------------------------


def _transient_gpu_faults(random: Random, setup: Setup) -> list[Fault]:
    steps = _some_steps(random, setup, count=random.choice([1, 1, 2, 3]))
    return [Transient(random, steps, random.choice([ECC, ECC, NVLINK]), "any")]


def _broken_gpu(random: Random, setup: Setup) -> list[Fault]:
    return [_bad_member(random, _defect_among(random, BROKEN_GPUS))]


def _blamed_host(random: Random, setup: Setup) -> list[Fault]:
    return [_bad_member(random, _defect_among(random, BLAMED))]


def _unblamed_host(random: Random, setup: Setup) -> list[Fault]:
    return [_bad_member(random, _defect_among(random, UNBLAMED))]


def _flaky_host(random: Random, setup: Setup) -> list[Fault]:
    steps = _poisson_steps(random, setup, mean_gap=log_uniform(random, 300, 2400), after=_early_step(random))
    error = random.choice([ECC, ILLEGAL_ACCESS, SEGFAULT, DISK_ERROR])
    return [FlakyHost(steps, error, place=random.random())]


def _two_bad_hosts(random: Random, setup: Setup) -> list[Fault]:
    """The second host often has the error or the rank of the first, which makes it look like a bug."""
    defect = _any_defect(random)
    place = random.choice([0, random.random(), random.random(), random.random()])
    second_defect = defect if random.random() < 0.5 else _any_defect(random)
    second_place = place if random.random() < 0.3 else random.random()

    are_bad_from_start = random.random() < 0.4
    step = 0 if are_bad_from_start else _early_step(random)
    gap = 0 if are_bad_from_start else int(log_uniform(random, 600, 6 * HOUR))
    return [BadHost(random, step, defect, place), BadHost(random, step + gap, second_defect, second_place)]


def _bad_host_then_loss(random: Random, setup: Setup) -> list[Fault]:
    bad_host = _bad_member(random, _any_defect(random))
    return [bad_host, NodeLoss(random.randrange(5 * HOUR, setup.steps), place=random.random())]


def _bad_spare(random: Random, setup: Setup) -> list[Fault]:
    """A bad spare does harm only if another fault brings it into a round."""
    families = [_transient_gpu_faults, _outages_on_rank_0, _outages_everywhere, _recurring_bug, _bad_host_then_loss]
    draw_others = random.choice(families)
    return [BadHost(random, 0, _any_defect(random), "spare"), *draw_others(random, setup)]


def _shared_switch(random: Random, setup: Setup) -> list[Fault]:
    step = _early_step(random)
    return [Outage(random, step, NVLINK, _place_among(random, "any", random.random(), "all"))]


def _outages_on_rank_0(random: Random, setup: Setup) -> list[Fault]:
    return _outages(random, setup, place=0)


def _outages_everywhere(random: Random, setup: Setup) -> list[Fault]:
    return _outages(random, setup, place="all")


def _recurring_bug(random: Random, setup: Setup) -> list[Fault]:
    steps = _poisson_steps(random, setup, mean_gap=log_uniform(random, 900, 3 * HOUR))
    error = random.choice([OUTAGE, SEGFAULT, NO_MEMORY, HANG])
    return [Transient(random, steps, error, _place_among(random, 0, 0, random.random(), "any", "all"))]


def _hopeless_bug(random: Random, setup: Setup) -> list[Fault]:
    error = random.choice([BUG, BAD_SAMPLE, NO_MEMORY, HANG])
    step = random.choice([0, _early_step(random)])
    return [Bug(random, step, error, _place_among(random, 0, random.random(), "all"))]


def _bug_with_random_text(random: Random, _setup: Setup) -> list[Fault]:
    step = random.choice([0, _early_step(random)])
    return [BugWithRandomText(random, step, _place_among(random, 0, random.random(), "any"))]


def _three_weeks(random: Random, setup: Setup) -> list[Fault]:
    """About one interruption in 50 days for each node, and an outage every two weeks."""

    def every(days: float) -> list[int]:
        return _poisson_steps(random, setup, mean_gap=days * DAY)

    nodes = setup.max_nodes
    errors = (ECC, ILLEGAL_ACCESS, SEGFAULT, NO_MEMORY, HANG)
    faults: list[Fault] = [Transient(random, every(400 / nodes), error, "any") for error in errors]
    faults += [BadHost(random, step, _any_defect(random), random.random()) for step in every(250 / nodes)]
    faults += [NodeLoss(step, random.random()) for step in every(500 / nodes)]
    faults += [Outage(random, step, OUTAGE, _place_among(random, 0, "all")) for step in every(14)]
    return faults


FAMILIES: dict[str, Callable[[Random, Setup], list[Fault]]] = {
    "transient GPU faults": _transient_gpu_faults,
    "broken GPU": _broken_gpu,
    "bad host, blamed": _blamed_host,
    "bad host, unblamed": _unblamed_host,
    "flaky host": _flaky_host,
    "two bad hosts": _two_bad_hosts,
    "bad host, then a node loss": _bad_host_then_loss,
    "bad spare": _bad_spare,
    "shared switch": _shared_switch,
    "outages on rank 0": _outages_on_rank_0,
    "outages everywhere": _outages_everywhere,
    "recurring bug": _recurring_bug,
    "hopeless bug": _hopeless_bug,
    "three weeks": _three_weeks,
}

EXTRA_FAMILIES: dict[str, Callable[[Random, Setup], list[Fault]]] = {"bug with a random text": _bug_with_random_text}
"""The totals leave these out. One more entry in FAMILIES would change the job of each seed."""
