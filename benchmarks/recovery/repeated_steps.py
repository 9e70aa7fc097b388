"""The steps that a job repeats after preemptions, joins and kills.

    python -m benchmarks.recovery.repeated_steps [--events 20] [--kills 9] [--seed 0]

The first table compares rdzv-core with torch's c10d in a seeded series of preemptions and joins.
The job has two to four nodes. A preemption is SIGTERM to a launcher, but never to the one that hosts torch's store.
The script saves regularly, and at each notice. torch gives no notice, so it also runs with a script that notes SIGTERM,
and saves after that step. The final weights are compared with those of one undisturbed worker.

The second table compares blocking and background saves in the FSDP2 recipe: their cost in each step, and the steps
that are repeated after a node is killed.

The exit status is 1 if rdzv-core repeats a step in the first table, or ends with another model.
"""

from __future__ import annotations

import argparse
import json
import random
import signal
import sys
import tempfile
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path

from rdzv_redis import RedisServer

from benchmarks.recovery.next_step import listens
from benchmarks.support.saves import compare_saves
from rdzv_core.kit.servers import free_port
from tests.jobs.fork_server import ForkServer
from tests.jobs.launcher import Job

SCRIPT = Path(__file__).parents[1] / "support/training/counted.py"
VARIANTS = {"c10d": "torch's c10d", "sigterm": "torch's c10d, saving after SIGTERM", "ours": "rdzv-core"}
CONF = {
    # With shorter times, torch leaves nodes out, and restarts several times for one event.
    "c10d": "last_call_timeout=5",
    "redis": "last_call_timeout=1,scale_up_delay=0,leave_notice=30",
}
FEWEST, MOST = 2, 4
ROUNDING = 1e-9
"""Weights that differ by less are the same: each world adds up its gradients in another order."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Event:
    after_steps: int
    """Since the job has recovered from the last event."""
    is_join: bool
    node: int


def draw(given: argparse.Namespace) -> Iterator[Event]:
    rng, nodes = random.Random(given.seed), list(range(FEWEST))
    for new in range(FEWEST, FEWEST + given.events):
        is_join = len(nodes) == FEWEST or (len(nodes) < MOST and rng.random() < 0.5)
        node = new if is_join else rng.choice(nodes[1:])
        nodes = sorted(set(nodes) ^ {node})
        yield Event(after_steps=rng.randint(1, given.save_every), is_join=is_join, node=node)


def start(job: Job, node: int) -> None:
    command = ["torchrun", f"--nnodes={job.nnodes}", "--max-restarts=1000", "--local-addr=127.0.0.1"]
    command += [f"--rdzv-backend={job.backend}", f"--rdzv-endpoint={job.endpoint}", f"--rdzv-id={job.run_id}"]
    command += [f"--rdzv-conf={CONF[job.backend]}", "--run-path", "--start-method=fork"]
    # Without it, torch's new workers find the keys of the last round, and often fail.
    variables = {"TORCH_DISABLE_SHARE_RDZV_TCP_STORE": "1"} if job.backend == "c10d" else {}
    job.run(str(node), [*command, str(SCRIPT), str(job.folder), *job.arguments], GLOO_SOCKET_IFNAME="lo", **variables)


def steps_of(job: Job) -> list[tuple[int, ...]]:
    """Each step that was made, with the size of its world."""
    return [tuple(map(int, line.split())) for line in (job.folder / "steps").read_text().split("\n")[:-1]]


def count_repeated(job: Job) -> int:
    steps = steps_of(job)
    return len(steps) - steps[-1][0]


def play(job: Job, event: Event) -> int:
    """Return the steps that the event makes the job repeat."""
    due, before = len(steps_of(job)) + event.after_steps, count_repeated(job)
    job.wait(lambda: len(steps_of(job)) >= due, f"the moment of {event}")
    world = steps_of(job)[-1][1] + (1 if event.is_join else -1)
    if event.is_join:
        start(job, event.node)
    else:
        job.nodes[str(event.node)].signal(signal.SIGTERM)
    job.wait(lambda: steps_of(job)[-1][1] == world, f"a step after {event}")
    return count_repeated(job) - before


def final_weights(job: Job) -> list[float]:
    job.expect_to_end_well("0")
    return list(json.loads((job.folder / "weights").read_text()))


def measure(variant: str, events: Sequence[Event], given: argparse.Namespace) -> tuple[list[int], int, float]:
    """Return the repeated steps of each event and of the whole job, and the largest difference of a weight."""
    with RedisServer() as server, ForkServer() as forks, tempfile.TemporaryDirectory() as temporary:

        def make_job(backend: str, port: int, nnodes: str, *arguments: str) -> Job:
            job = Job(folder=Path(temporary, nnodes), backend=backend, endpoint=f"127.0.0.1:{port}", nnodes=nnodes)
            job.fork_server, job.patience, job.arguments = forks, 300, [f"--save-every={given.save_every}", *arguments]
            job.folder.mkdir()
            (job.folder / "steps").touch()
            return job

        backend, port = ("redis", server.get_port()) if variant == "ours" else ("c10d", free_port())
        arguments = [f"--gpu-seconds={given.gpu_seconds}", *["--at-sigterm"] * (variant == "sigterm")]
        with make_job(backend, port, f"{FEWEST}:{MOST}", *arguments) as job:
            for node in range(FEWEST):
                start(job, node)
                job.wait(lambda: listens(port), "the store")
            job.wait(lambda: steps_of(job), "the first step")
            repeated = []
            for event in events:
                repeated.append(play(job, event))
                print(f"{variant}, {event}: {repeated[-1]} steps repeated", file=sys.stderr)
            (job.folder / "last").touch()
            weights = final_weights(job)
        with make_job("c10d", free_port(), "1") as calm:
            (calm.folder / "last").write_text(str(steps_of(job)[-1][0]))
            start(calm, 0)
            difference = max(abs(one - other) for one, other in zip(weights, final_weights(calm), strict=True))
        return repeated, count_repeated(job), difference


def compare_launchers(given: argparse.Namespace) -> bool:
    """Print a table. Return whether rdzv-core has repeated a step, or has ended with another model."""
    events, has_failed = list(draw(given)), False
    joins = sum(event.is_join for event in events)
    print(f"| steps repeated | {joins} joins | {len(events) - joins} preemptions | largest difference of a weight |")
    print("|---|---|---|---|")
    for variant in given.variants:
        repeated, total, difference = measure(variant, events, given)
        at_joins = sum(steps for steps, event in zip(repeated, events, strict=True) if event.is_join)
        print(f"| {VARIANTS[variant]} | {at_joins} | {total - at_joins} | {difference:.0e} |", flush=True)
        has_failed |= variant == "ours" and not (total == 0 and difference < ROUNDING)
    print()
    return has_failed


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--seed", type=int, default=0)
    parser.add_argument("--gpu-seconds", type=float, default=0.03, help="a pause in each step, in place of a GPU")

    first = parser.add_argument_group("the first table")
    first.add_argument("--events", type=int, default=20, help="0 skips this table")
    first.add_argument("--variants", nargs="+", choices=VARIANTS, default=list(VARIANTS))
    first.add_argument("--save-every", type=int, default=100, help="steps between two regular checkpoints")

    second = parser.add_argument_group("the second table")
    second.add_argument("--kills", type=int, default=9, help="0 skips this table")
    second.add_argument("--megabytes", type=int, default=32, help="the size of each worker's state")
    given = parser.parse_args()
    signal.signal(signal.SIGTERM, signal.default_int_handler)

    has_failed = False
    if given.events:
        has_failed = compare_launchers(given)
    if given.kills:
        compare_saves(given)
    sys.exit(has_failed)


if __name__ == "__main__":
    main()
