"""Whether a job of two nodes and a spare survives a broken GPU, a hang and a preemption, beside torch's c10d.

    python -m benchmarks.recovery.long_job [--runs 3] [--together 6] [--json]

The fault strikes halfway between two checkpoints, and never the node that hosts torch's store. The time ends with the
first step of a new round. The workers are forks, so it has no imports.
"""

from __future__ import annotations

import argparse
import json
import signal
import statistics
import sys
import tempfile
import time
from collections.abc import Mapping
from concurrent.futures import ProcessPoolExecutor
from contextlib import ExitStack
from itertools import product
from pathlib import Path
from typing import NamedTuple

from rdzv_redis import RedisServer

from benchmarks.recovery.new_round import SHORTEST, fork_server
from benchmarks.recovery.next_step import listens
from rdzv_core.kit.servers import free_port
from tests.jobs.launcher import WORKERS, Job, Progress, python_path

HOST, VICTIM, SPARE = "a", "b", "c"
SAVE_EVERY = 100
STRUCK_AT = 250
"""The step. The job is then older than each TTL."""

PATIENCE = 600.0
"""Seconds after which a job without a new step counts as not recovered."""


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
FAULTS = {"gpu": "a GPU stays broken", "hang": "a worker hangs", "preemption": "a node is preempted"}


class Loss(NamedTuple):
    seconds: float
    repeated_steps: int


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
    if fault == "preemption":
        job.nodes[VICTIM].signal(signal.SIGTERM)
    else:
        (job.nodes[VICTIM].folder / fault).touch()


def steps_of(job: Job) -> tuple[list[Progress], list[Progress]]:
    """Return the steps of the first round, and those of later rounds."""
    members = [line for name in (HOST, VICTIM) for line in job.nodes[name].progress("step")]
    first_round = [line for line in members if line["life"] == 0]
    later_rounds = [line for line in members if line["life"] > 0] + job.nodes[SPARE].progress("step")
    return first_round, later_rounds


def measure(fault: str, variant: str) -> Loss | None:
    """Return what the fault costs; None if the job does not recover."""
    with ExitStack() as stack:
        job = start(stack, VARIANTS[variant])
        job.wait(lambda: len(job.nodes[HOST].progress("step")) >= STRUCK_AT, "the moment of the fault")
        if job.nodes[SPARE].lives():
            raise RuntimeError(f"The job has restarted before its fault.\n{job.story()}")

        struck_at = time.monotonic()
        strike(job, fault)
        first_round, later_rounds = steps_of(job)
        while not later_rounds and is_running(job) and time.monotonic() < struck_at + PATIENCE:
            time.sleep(1)  # the workers note the time, so this wait need not load the machine
            first_round, later_rounds = steps_of(job)
        state = "runs on" if is_running(job) else "has ended"

    if not later_rounds:
        print(f"{fault}, {variant}: no new step, and the job {state}", file=sys.stderr, flush=True)
        return None

    resumed = min(later_rounds, key=lambda line: line["at"])
    reached = max(line["step"] for line in first_round)
    loss = Loss(seconds=resumed["at"] - struck_at, repeated_steps=reached + 1 - resumed["step"])
    print(f"{fault}, {variant}: {loss}", file=sys.stderr, flush=True)
    return loss


def is_running(job: Job) -> bool:
    return job.nodes[HOST].process.poll() is None


def describe(runs: list[Loss | None]) -> str:
    losses = [loss for loss in runs if loss is not None]
    recovered = f"{len(losses)} of {len(runs)}"
    if not losses:
        return recovered

    seconds = [loss.seconds for loss in losses]
    steps = statistics.median(loss.repeated_steps for loss in losses)
    return (
        f"{recovered}; {statistics.median(seconds):.1f} s ({min(seconds):.1f} to {max(seconds):.1f}); {steps:g} steps"
    )


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--runs", type=int, default=3)
    parser.add_argument("--together", type=int, default=6, help="jobs at a time; they mostly wait")
    parser.add_argument("--faults", nargs="+", choices=FAULTS, default=[*FAULTS])
    parser.add_argument("--variants", nargs="+", choices=VARIANTS, default=[*VARIANTS])
    parser.add_argument("--json", action="store_true", help="print all runs")
    given = parser.parse_args()

    jobs = list(product(given.faults, given.variants)) * given.runs
    rows: dict[str, dict[str, list[Loss | None]]] = {FAULTS[fault]: {} for fault in given.faults}
    with ProcessPoolExecutor(given.together) as pool:
        results = [pool.submit(measure, *job) for job in jobs]
        for (fault, variant), result in zip(jobs, results, strict=True):
            rows[FAULTS[fault]].setdefault(VARIANTS[variant].title, []).append(result.result())

    if given.json:
        print(json.dumps(rows))
        return

    titles = [VARIANTS[name].title for name in given.variants]
    print("| runs that recover; time: median (range); repeated steps |", " | ".join(titles), "|")
    print("|---" * (1 + len(titles)) + "|")
    for fault, row in rows.items():
        print(f"| {fault} |", " | ".join(map(describe, row.values())), "|")


if __name__ == "__main__":
    main()
