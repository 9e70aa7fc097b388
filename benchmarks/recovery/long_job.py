"""How a job of two nodes and a spare recovers from four faults, beside torch's c10d.

    python -m benchmarks.recovery.long_job [--runs 9] [--together 6] [--json]

The fault strikes halfway between two checkpoints, and never the node that hosts torch's store. The time ends with the
first step of a new round. The workers are forks, so it has no imports.

With a spare, torch can restart in a loop, or fail. Further tables count such runs.
"""

from __future__ import annotations

import argparse
import json
import signal
import sys
import tempfile
import time
from collections.abc import Callable, Mapping
from concurrent.futures import ProcessPoolExecutor
from contextlib import ExitStack
from itertools import product
from pathlib import Path
from typing import NamedTuple

from rdzv_redis import RedisServer

from benchmarks.recovery.new_round import SHORTEST, fork_server
from benchmarks.recovery.next_step import listens
from benchmarks.support.tables import median_and_range, print_table
from rdzv_core.kit.servers import free_port
from tests.jobs.launcher import WORKERS, Job, Progress, python_path

HOST, VICTIM, SPARE = "a", "b", "c"
SAVE_EVERY = 100
STEP_SECONDS = 0.1
STRUCK_AT = 250
"""The step. The job is then older than each TTL."""

PATIENCE = 300.0
"""Seconds after which a job without a new step counts as not recovered."""

WATCHED_SECONDS = 5.0
"""For so long after its first new step, the job's rounds are still counted."""

LOOP = 5
"""So many rounds for one fault count as a restart loop."""


class Variant(NamedTuple):
    title: str
    backend: str
    conf: Mapping[str, object]
    arguments: tuple[str, ...]


LONG_JOB = {"drain_bad_nodes": True, "hang_timeout": "10s", "stall_timeout": "2m", "leave_notice": "25s"}
"""The options of the README's long job. Its hang_timeout is that of a collective in tuned torch."""

TUNED = {**SHORTEST, "keep_alive_max_attempt": 4}
"""With two attempts, torch takes healthy members for dead, and swaps the spare in every few seconds."""

VARIANTS = {
    "ours": Variant("rdzv-core", "redis", LONG_JOB, ("--timeout=60",)),
    "c10d": Variant("torch", "c10d", {}, ("--timeout=60",)),
    "tuned": Variant("torch, tuned", "c10d", TUNED, ("--timeout=10", "--at-sigterm")),
}
FAULTS = {
    "kill": "a node is killed",
    "gpu": "a GPU stays broken",
    "hang": "a worker hangs",
    "preemption": "a node is preempted",
}


class Run(NamedTuple):
    """What a fault has cost. A job that has not recovered has neither seconds nor repeated steps."""

    was_struck: bool = True
    """False if the job did not reach its fault in its first round."""
    rounds: int = 0
    seconds: float | None = None
    repeated_steps: int | None = None


def start(stack: ExitStack, variant: Variant) -> Job:
    """Return a job that trains on two nodes, and has a spare."""
    folder = Path(stack.enter_context(tempfile.TemporaryDirectory()))
    environment = {"PET_RUN_PATH": "1", "PET_START_METHOD": "fork", "PYTHONPATH": python_path(WORKERS)}
    environment |= {"PET_TEE": "2", "GLOO_SOCKET_IFNAME": "lo"}
    if variant.backend == "redis":
        port = stack.enter_context(RedisServer()).get_port()
    else:
        port = free_port()
        environment["TORCH_DISABLE_SHARE_RDZV_TCP_STORE"] = "1"  # otherwise its new workers often fail

    job = Job(
        folder=folder,
        backend=variant.backend,
        endpoint=f"127.0.0.1:{port}",
        nnodes="2",
        worker=str(Path(__file__).parents[1] / "support/training/struck"),
        arguments=[str(folder), f"--save-every={SAVE_EVERY}", *variant.arguments],
        conf=variant.conf,
        max_restarts=100,
        fork_server=fork_server(),
        environment=environment,
        patience=300,
    )
    stack.enter_context(job)

    for number, name in enumerate((HOST, VICTIM, SPARE), 1):
        job.local_addr = f"127.0.0.{number}"
        job.start(name)
        job.wait(lambda: listens(port), "the store")
        if name == VICTIM:
            job.wait(lambda: job.nodes[HOST].progress("step"), "the first step")
    return job


def strike(job: Job, fault: str) -> None:
    if fault == "kill":
        job.nodes[VICTIM].kill()
    elif fault == "preemption":
        job.nodes[VICTIM].signal(signal.SIGTERM)
    else:
        (job.nodes[VICTIM].folder / fault).touch()


def steps_of(job: Job) -> tuple[list[Progress], list[Progress]]:
    """Return the steps of the first round, and those of later rounds."""
    members = [line for name in (HOST, VICTIM) for line in job.nodes[name].progress("step")]
    first_round = [line for line in members if line["life"] == 0]
    later_rounds = [line for line in members if line["life"] > 0] + job.nodes[SPARE].progress("step")
    return first_round, later_rounds


def count_restarts(job: Job) -> int:
    """Return the number of rounds after the first in which rank 0 has begun."""
    starts = [line for node in job.nodes.values() for line in node.progress("begun") if line["rank"] == 0]
    return len(starts) - 1


def train_until_fault(job: Job) -> None:
    def is_due() -> bool:
        return len(job.nodes[HOST].progress("step")) >= STRUCK_AT

    time.sleep(0.9 * STRUCK_AT * STEP_SECONDS)  # polling would load the machine
    job.wait(lambda: is_due() or count_restarts(job), "the moment of the fault")
    assert not count_restarts(job), f"the job has restarted before its fault.\n{job.story()}"


def measure(fault: str, variant: str) -> Run:
    with ExitStack() as stack:
        try:
            job = start(stack, VARIANTS[variant])
            train_until_fault(job)
        except AssertionError as error:  # also from a wait that has timed out
            print(f"{fault}, {variant}: {error}", file=sys.stderr, flush=True)
            return Run(was_struck=False)

        struck_at = time.monotonic()
        strike(job, fault)
        first_round, later_rounds = steps_of(job)
        while not later_rounds and is_running(job) and time.monotonic() < struck_at + PATIENCE:
            time.sleep(1)  # the workers note the time, so this wait need not load the machine
            first_round, later_rounds = steps_of(job)

        time.sleep(WATCHED_SECONDS)
        rounds = count_restarts(job)
        if not later_rounds or not is_running(job):
            print(
                f"{fault}, {variant}: not recovered after {rounds} rounds.\n{job.story()}", file=sys.stderr, flush=True
            )
            return Run(rounds=rounds)

    resumed = min(later_rounds, key=lambda line: line["at"])
    reached = max(line["step"] for line in first_round)
    run = Run(rounds=rounds, seconds=resumed["at"] - struck_at, repeated_steps=reached + 1 - resumed["step"])
    print(f"{fault}, {variant}: {run}", file=sys.stderr, flush=True)
    return run


def is_running(job: Job) -> bool:
    return job.nodes[HOST].process.poll() is None


def print_tables(rows: Mapping[str, Mapping[str, list[Run]]]) -> None:
    def seconds(runs: list[Run]) -> str:
        return median_and_range([run.seconds for run in runs if run.seconds is not None])

    def repeated_steps(runs: list[Run]) -> str:
        return median_and_range([run.repeated_steps for run in runs if run.repeated_steps is not None], "g")

    def rounds(runs: list[Run]) -> str:
        return median_and_range([run.rounds for run in runs if run.was_struck], "g")

    def count(title: str, counts: Callable[[Run], bool]) -> None:
        print_table(title, rows, lambda runs: f"{len(list(filter(counts, runs)))} of {len(runs)}")

    print_table("seconds: median (range)", rows, seconds)
    print_table("repeated steps: median (range)", rows, repeated_steps)
    print_table("new rounds: median (range)", rows, rounds)
    count(f"runs with {LOOP} or more new rounds", lambda run: run.rounds >= LOOP)
    count("runs that did not recover", lambda run: run.was_struck and run.seconds is None)
    count("runs that restarted or failed before the fault", lambda run: not run.was_struck)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--runs", type=int, default=9)
    parser.add_argument("--together", type=int, default=6, help="jobs at a time; they mostly wait")
    parser.add_argument("--faults", nargs="+", choices=FAULTS, default=[*FAULTS])
    parser.add_argument("--variants", nargs="+", choices=VARIANTS, default=[*VARIANTS])
    parser.add_argument("--json", action="store_true", help="print all runs")
    given = parser.parse_args()

    jobs = list(product(given.faults, given.variants)) * given.runs
    rows: dict[str, dict[str, list[Run]]] = {FAULTS[fault]: {} for fault in given.faults}
    with ProcessPoolExecutor(given.together) as pool:
        results = [pool.submit(measure, *job) for job in jobs]
        for (fault, variant), result in zip(jobs, results, strict=True):
            rows[FAULTS[fault]].setdefault(VARIANTS[variant].title, []).append(result.result())

    if given.json:
        print(json.dumps(rows))
    else:
        print_tables(rows)


if __name__ == "__main__":
    main()
