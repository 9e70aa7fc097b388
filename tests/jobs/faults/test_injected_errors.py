"""An exception in any function of one launcher costs at most that node, and never the job.

A first job lists the functions that a launcher in the role calls. The seed chooses one of them for a second job.
With an odd seed the error lasts, as a bug or a lack of memory would: each later call raises it too.

Two stretches of a launcher's life are left out, because 75 is not the status for an error there:

* The time before a newcomer has read the run. It cannot tell its own accident from a mistake that all nodes share.
* The job's end. No job is left that could go on without the launcher.
"""

from __future__ import annotations

import ast
import hashlib
import importlib.util
import os
from collections.abc import Iterable, Iterator
from functools import partial
from pathlib import Path

import pytest
from rdzv_redis import RedisServer

from tests.jobs.injected_jobs import READS_THE_RUN, ROLES, RUNS_A_CHECK, InjectedJob
from tests.jobs.launcher import MakeJob
from tests.tiers import before_release

LOSES_A_TASK = (
    "It only hands over the task that opens a round's store or connects to it, or that task's result. The expected "
    "errors are caught, and a lack of memory in these few lines is too rare for a guard. A timeout ends the stall."
)
BEGINS_A_THREAD = (
    "It is the first function of its thread, and its whole body is in a `try`. Only the injection fails before that."
)

SKIPPED = {
    "rdzv_engine.runtime.threads:start_task": LOSES_A_TASK,
    "rdzv_engine.runtime.threads:start_thread": LOSES_A_TASK,
    "rdzv_engine.runtime.runner:_run_background_task": LOSES_A_TASK,
    "rdzv_engine.runtime.runner:_host": LOSES_A_TASK,
    "rdzv_engine.runtime.runner:_connect": LOSES_A_TASK,
    "rdzv_engine.runtime.runner:post": LOSES_A_TASK,
    "rdzv_core.kit.store_call:run": BEGINS_A_THREAD,
}
"""The places at which an exception costs more than the node, each with the reason why that stays so."""

STOP = (
    "rdzv_launcher.supervisor.worker_processes:_find_processes",
    "rdzv_launcher.supervisor.worker_processes:_close",
    "rdzv_launcher.proc.processes:stat",
)
"""Places that the launcher needs to stop its workers."""

FIRST_SEED = int(os.environ.get("RDZV_TEST_SEED", "0"))
SEEDS = [FIRST_SEED, FIRST_SEED + 1, *(before_release(FIRST_SEED + number) for number in range(2, 15))]

CHOSEN_PLACE = os.environ.get("RDZV_TEST_PLACE")
"""Replaces the seed's choice, to repeat a failure."""

MOST_TRIES = 20
"""Whether a job calls a place may depend on its timing. If it has not, the next job tries the seed's next choice."""


@pytest.fixture
def redis_job(make_job: MakeJob) -> Iterator[MakeJob]:
    with RedisServer() as server:
        yield partial(make_job, backend="redis", endpoint=server.endpoint)


@pytest.fixture(scope="module")
def places_by_role() -> dict[str, set[str]]:
    """Keeps the result of :func:`survey` for the other seeds."""
    return {}


def survey(make_job: MakeJob, role: str) -> set[str]:
    """Return the places that a launcher in this role calls in a job without an accident."""
    job = InjectedJob(make_job, role)
    job.play()

    packages = {place.partition(".")[0] for place in job.called}
    assert packages >= {"rdzv_core", "rdzv_engine", "rdzv_launcher", "rdzv_redis"}
    return job.called


def in_order_of_seed(places: Iterable[str], role: str, seed: int) -> list[str]:
    """Sort by a hash. Unlike a shuffle, that keeps the seed's choice if other places come or go."""
    return sorted(places, key=lambda place: hashlib.sha256(f"{seed} {role} {place}".encode()).digest())


def is_hit_without_harm(make_job: MakeJob, role: str, place: str, *, is_lasting: bool) -> bool:
    """Play a job with an exception at this place, and return whether it was raised. Fail if it costs too much."""
    repeat = f"RDZV_TEST_PLACE={place} pytest 'tests/jobs/faults/{Path(__file__).name}' -m slow"
    repeat += f" -k {role}-{int(is_lasting)}"
    print(f"Injecting at {place}. To repeat that: {repeat}")  # pytest also shows this after a timeout

    job = InjectedJob(make_job, role, place, is_lasting=is_lasting)
    try:
        job.play()
    except AssertionError as error:
        raise AssertionError(f"An exception at {place}, {job.hit or 'not raised'}\nRepeat: {repeat}\n{error}") from None
    return bool(job.hit)


@pytest.mark.slow
@pytest.mark.needs_torch
@pytest.mark.timeout(600)
@pytest.mark.parametrize("seed", SEEDS)
@pytest.mark.parametrize("role", ROLES)
def test_a_launcher_survives_an_exception_or_exits_with_75_and_the_job_finishes(redis_job, places_by_role, role, seed):
    if CHOSEN_PLACE:
        places = [CHOSEN_PLACE]
    else:
        if role not in places_by_role:
            places_by_role[role] = survey(redis_job, role)
        places = in_order_of_seed(places_by_role[role] - SKIPPED.keys(), role, seed)[:MOST_TRIES]

    hits = (is_hit_without_harm(redis_job, role, place, is_lasting=seed % 2 == 1) for place in places)
    assert any(hits), f"no job has called any of {places}"


@pytest.mark.before_release
@pytest.mark.slow
@pytest.mark.needs_torch
@pytest.mark.timeout(600)
@pytest.mark.parametrize("place", [STOP[0], *map(before_release, STOP[1:])])
def test_no_worker_outlives_a_lasting_error_in_the_stop_of_the_workers(redis_job, place):
    assert is_hit_without_harm(redis_job, "member", place, is_lasting=True)


@pytest.mark.parametrize("place", [READS_THE_RUN, RUNS_A_CHECK, *SKIPPED, *STOP])
def test_a_place_that_the_injection_names_exists(place):
    module, _, function = place.partition(":")
    source = Path(importlib.util.find_spec(module).origin).read_text()

    nodes = ast.walk(ast.parse(source))
    functions = {node.name for node in nodes if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef)}
    assert function in functions
