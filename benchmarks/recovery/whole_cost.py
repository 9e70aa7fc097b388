"""The whole time that faults cost a training: its saves, its restarts and its repeated steps.

    python -m benchmarks.recovery.whole_cost [--runs 3] [--kills 2] [--seconds 60] [--json]

Two nodes and a spare train a GPT for a fixed number of steps, under the command torchrun, and with real imports. A node
is killed at seeded moments of the training, which are the same for all set-ups. A new spare starts once the job trains
again. The lost time is what the job takes longer than an undisturbed job without saves.

A short job first measures what a save costs each set-up. Young's formula then gives its interval.
The nodes share the first GPU, if there is one. It fails if a job ends with another loss than the undisturbed job.
"""

from __future__ import annotations

import argparse
import json
import math
import random
import signal
import statistics
import sys
import tempfile
import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from itertools import pairwise
from pathlib import Path
from typing import NamedTuple

from rdzv_redis import RedisServer

from benchmarks.recovery.long_job import TUNED
from benchmarks.recovery.next_step import listens
from benchmarks.support.tables import median_and_range
from rdzv_core.kit.servers import free_port
from tests.jobs.launcher import WORKERS, Job, Progress, python_path

SURVIVOR = "1"
"""The first node hosts torch's store, so it is never killed."""

NEVER = 10**9
TRIAL_SAVES, TRIAL_INTERVAL = 7, 4
"""The short job that measures a save."""
LAST_STEPS = 3
"""So many steps follow the last kill."""
DAY = 24 * 3600


class SetUp(NamedTuple):
    title: str
    backend: str
    conf: Mapping[str, object]
    script: str


SET_UPS = {
    "warm": SetUp("rdzv-core, warm workers", "redis", {"warm_workers": True}, "gpt_checkpoints"),
    "defaults": SetUp("rdzv-core, defaults", "redis", {}, "gpt_checkpoints"),
    "async_save": SetUp("tuned torch, async_save", "c10d", TUNED, "gpt_async_save"),
    "blocking": SetUp("tuned torch, blocking save", "c10d", TUNED, "gpt_blocking"),
}


class Cost(NamedTuple):
    """Lost seconds."""

    saves: float
    """All that the other two leave, so also the steps that a starting spare or standby has slowed down."""
    restarts: float
    """From the last step before a restart to the first after it, less one step."""
    repeated_steps: float


class Result(NamedTuple):
    """Of one set-up. It has the mean cost of a fault in each run."""

    save_seconds: float
    every: int
    runs: list[Cost]


# --- a job


@contextmanager
def open_job(set_up: SetUp, steps: int, every: int, given: argparse.Namespace) -> Iterator[Job]:
    """Yield a job that trains on two nodes."""
    with RedisServer() as server, tempfile.TemporaryDirectory() as folder:
        port = server.get_port() if set_up.backend == "redis" else free_port()
        environment = {"PYTHONPATH": python_path(WORKERS), "GLOO_SOCKET_IFNAME": "lo", "NCCL_SOCKET_IFNAME": "lo"}
        if set_up.backend == "c10d":
            environment["TORCH_DISABLE_SHARE_RDZV_TCP_STORE"] = "1"  # otherwise its new workers often fail

        checkpoints = Path(folder, "checkpoints")
        checkpoints.mkdir()
        model = [f"--width={given.width}", f"--layers={given.layers}", f"--step-seconds={given.step_seconds}"]
        with Job(
            folder=Path(folder),
            backend=set_up.backend,
            endpoint=f"127.0.0.1:{port}",
            nnodes="2",
            worker=str(Path(__file__).parents[1] / "support/training" / set_up.script),
            arguments=[str(checkpoints), f"--steps={steps}", f"--every={every}", *model],
            conf=set_up.conf,
            max_restarts=100,
            environment=environment,
            patience=300,
        ) as job:
            add_node(job)
            job.wait(lambda: listens(port), "the store")
            add_node(job)
            wait_for_step(job, 1)
            yield job


def add_node(job: Job) -> None:
    number = len(job.nodes) + 1
    job.local_addr = f"127.0.0.{number}"
    job.start(str(number))


def read_steps(job: Job) -> list[Progress]:
    return job.nodes[SURVIVOR].progress("step")


def wait_for_step(job: Job, step: int) -> None:
    job.wait(lambda: any(line["step"] == step for line in read_steps(job)), f"step {step}")


def replace_a_node(job: Job) -> None:
    """Kill the member that is not the survivor. Once the old spare trains, start a new one."""
    victim, spare = list(job.nodes.values())[-2:]
    victim.kill()
    job.wait(lambda: spare.progress("step"), "the spare's first step")
    add_node(job)


def train_undisturbed(set_up: SetUp, steps: int, every: int, given: argparse.Namespace) -> list[Progress]:
    with open_job(set_up, steps, every, given) as job:
        wait_for_step(job, steps)
        return read_steps(job)


def train_with_kills(
    set_up: SetUp, steps: int, every: int, moments: Sequence[float], given: argparse.Namespace
) -> list[Progress]:
    """A moment counts steps: 7.5 is the middle of the eighth, when the job first gets there."""
    with open_job(set_up, steps, every, given) as job:
        add_node(job)
        for moment in moments:
            wait_for_step(job, int(moment))
            time.sleep(moment % 1 * given.step_seconds)
            replace_a_node(job)
        wait_for_step(job, steps)
        return read_steps(job)


# --- the figures


def draw_moments(seed: int, kills: int, steps_between: float) -> list[float]:
    """Each kill comes up to a tenth of the mean interval early or late."""
    rng = random.Random(seed)
    return [steps_between * (kill + rng.uniform(-0.1, 0.1)) for kill in range(1, kills + 1)]


def mean_step(steps: Sequence[Progress]) -> float:
    return (steps[-1]["at"] - steps[0]["at"]) / (steps[-1]["step"] - steps[0]["step"])


def split_lost_time(steps: Sequence[Progress], step_seconds: float) -> Cost:
    """``step_seconds`` is the mean step of the undisturbed job."""
    restarts = repeated_steps = 0.0
    for before, after in pairwise(steps):
        if after["life"] != before["life"]:
            restarts += after["at"] - before["at"] - step_seconds
            repeated_steps += (before["step"] + 1 - after["step"]) * step_seconds

    lost = (mean_step(steps) - step_seconds) * (steps[-1]["step"] - steps[0]["step"])
    return Cost(saves=lost - restarts - repeated_steps, restarts=restarts, repeated_steps=repeated_steps)


def measure_save(set_up: SetUp, step_seconds: float, given: argparse.Namespace) -> float:
    """Return the median of the seconds that the steps from one save to the next lose."""
    steps = train_undisturbed(set_up, (TRIAL_SAVES + 1) * TRIAL_INTERVAL, TRIAL_INTERVAL, given)
    before_saves = [line["at"] for line in steps if line["step"] % TRIAL_INTERVAL == 0]
    cycle = statistics.median(end - start for start, end in pairwise(before_saves))
    return max(0.0, cycle - TRIAL_INTERVAL * step_seconds)


def young_interval(save_seconds: float, seconds_between_faults: float) -> float:
    return math.sqrt(2 * save_seconds * seconds_between_faults)


def measure(given: argparse.Namespace) -> dict[str, Result]:
    """Return the result of each set-up, by its title."""
    steps_between = given.seconds / given.step_seconds
    steps = math.ceil(steps_between * (given.kills + 0.1)) + LAST_STEPS
    undisturbed = train_undisturbed(SET_UPS["blocking"], steps, NEVER, given)
    step_seconds = mean_step(undisturbed)

    set_ups = [SET_UPS[name] for name in given.set_ups]
    by_script = {set_up.script: set_up for set_up in set_ups}
    saves = {script: measure_save(set_up, step_seconds, given) for script, set_up in by_script.items()}
    results = {}
    for set_up in set_ups:
        interval = young_interval(saves[set_up.script], steps_between * step_seconds)
        results[set_up.title] = Result(saves[set_up.script], max(1, round(interval / step_seconds)), runs=[])

    for seed in range(given.seed, given.seed + given.runs):
        moments = draw_moments(seed, given.kills, steps_between)
        for set_up in set_ups:
            result = results[set_up.title]
            disturbed = train_with_kills(set_up, steps, result.every, moments, given)
            if not math.isclose(disturbed[-1]["loss"], undisturbed[-1]["loss"], rel_tol=1e-3):
                sys.exit(f"{set_up.title} ends with {disturbed[-1]}, and the undisturbed job with {undisturbed[-1]}.")

            result.runs.append(Cost(*(part / given.kills for part in split_lost_time(disturbed, step_seconds))))
            print(f"seed {seed}, {set_up.title}: {result.runs[-1]}", file=sys.stderr, flush=True)
    return results


def print_tables(results: Mapping[str, Result]) -> None:
    """The parts are those of the run with the median total."""
    medians = {title: sorted(result.runs, key=sum)[len(result.runs) // 2] for title, result in results.items()}

    print("| seconds lost for each fault | saves | restarts | repeated steps | total |", "|---" * 5 + "|", sep="\n")
    for title, result in results.items():
        total = median_and_range([sum(run) for run in result.runs])
        print("|", title, *(f"| {part:.1f}" for part in medians[title]), "|", total, "|")

    print("\n| set-up | a save costs | steps between saves | calculated: a fault each day costs |")
    print("|---" * 4 + "|")
    for title, result in results.items():
        # At Young's interval, the saves and the repeated steps of a fault each take half of that interval.
        daily = medians[title].restarts + young_interval(result.save_seconds, DAY)
        print(f"| {title} | {result.save_seconds:.2f} s | {result.every} | {daily:.0f} s |")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--set-ups", nargs="+", choices=SET_UPS, default=list(SET_UPS))
    parser.add_argument("--runs", type=int, default=3, help="each has the next seed")
    parser.add_argument("--seed", type=int, default=0)
    parser.add_argument("--kills", type=int, default=2, help="in each run")
    parser.add_argument("--seconds", type=float, default=60, help="of training between two kills, on average")
    parser.add_argument("--step-seconds", type=float, default=1.0, help="a quicker step sleeps for the rest")
    parser.add_argument("--width", type=int, default=384, help="of the model; a multiple of 64")
    parser.add_argument("--layers", type=int, default=6)
    parser.add_argument("--json", action="store_true", help="print all runs")
    given = parser.parse_args()
    signal.signal(signal.SIGTERM, signal.default_int_handler)

    results = measure(given)
    if given.json:
        print(json.dumps(results))
    else:
        print_tables(results)


if __name__ == "__main__":
    main()
