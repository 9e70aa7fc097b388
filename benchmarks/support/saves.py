"""For ``recovery.repeated_steps``: what blocking and background saves cost in each step, and after a kill."""

from __future__ import annotations

import argparse
import random
import statistics
import tempfile
import time
from collections.abc import Sequence
from itertools import groupby, pairwise
from operator import itemgetter
from pathlib import Path
from typing import NamedTuple

from rdzv_redis import RedisServer

from tests.jobs.fork_server import ForkServer
from tests.jobs.launcher import WORKERS, Job, Progress, python_path

SURVIVOR = "a"
WARM_UP = 20
"""The steps at the start of each round that are not timed."""
SECONDS_BEFORE_KILL = (4.0, 8.0)


class Variant(NamedTuple):
    saves: str
    every: int


WITHOUT_SAVES = Variant("blocking", 10**9)
VARIANTS = {
    "blocking, every 20 steps": Variant("blocking", 20),
    "in the background, every 20 steps": Variant("background", 20),
    "in the background, every step": Variant("background", 1),
}


def rounds_of(job: Job) -> list[list[Progress]]:
    """Return the steps of each round that has made any."""
    steps = job.nodes[SURVIVOR].progress("step")
    return [list(lines) for _, lines in groupby(steps, itemgetter("life"))]


def train(variant: Variant, lengths: Sequence[float], given: argparse.Namespace) -> list[list[Progress]]:
    """Kill and replace one of two nodes after each of these times, in seconds. Return the steps of each round."""
    with (
        RedisServer() as server,
        ForkServer(["torch.distributed.fsdp", "torch.distributed.checkpoint"]) as forks,
        tempfile.TemporaryDirectory() as folder,
        Job(
            folder=Path(folder),
            backend="redis",
            endpoint=server.endpoint,
            nnodes="2",
            worker=str(Path(__file__).parent / "training/timed_recipe"),
            arguments=[
                folder,
                f"--saves={variant.saves}",
                f"--every={variant.every}",
                f"--megabytes={given.megabytes}",
                f"--gpu-seconds={given.gpu_seconds}",
            ],
            conf={},
            max_restarts=100,
            fork_server=forks,
            environment={
                "PET_RUN_PATH": "1",
                "PET_START_METHOD": "fork",
                "PYTHONPATH": python_path(WORKERS),
                "CUDA_VISIBLE_DEVICES": "",
                "GLOO_SOCKET_IFNAME": "lo",
            },
            patience=300,
        ) as job,
    ):
        job.start(SURVIVOR)
        for number, seconds in enumerate(lengths):
            victim = job.start(f"victim-{number}")
            job.wait(lambda victim=victim: victim.progress("step"), "the first step of a round")
            time.sleep(seconds)
            job.wait(lambda victim=victim: victim.progress("step")[WARM_UP + 2 :], "steps to time")
            victim.kill()

        job.start("last")
        job.wait(lambda: len(rounds_of(job)) > len(lengths), "a step after the last kill")
        return rounds_of(job)


def milliseconds_per_step(rounds: list[list[Progress]]) -> float:
    seconds = [after["at"] - before["at"] for steps in rounds for before, after in pairwise(steps[WARM_UP:])]
    return 1000 * statistics.mean(seconds)


def describe_step_times(rounds: list[list[Progress]]) -> str:
    """The range of the rounds shows the noise. The last round is too short to be timed."""
    means = [milliseconds_per_step([steps]) for steps in rounds[:-1] if len(steps) > WARM_UP + 1]
    return f"{milliseconds_per_step(rounds):.1f} ({min(means):.1f} to {max(means):.1f})"


def repeated_steps(rounds: list[list[Progress]]) -> list[int]:
    # A kill can fall between a complete save and the report of its step.
    return [max(0, before[-1]["step"] + 1 - after[0]["step"]) for before, after in pairwise(rounds)]


def compare_saves(given: argparse.Namespace) -> None:
    """Print a table. All variants are killed at the same seeded moments."""
    rng = random.Random(given.seed)
    lengths = [rng.uniform(*SECONDS_BEFORE_KILL) for _ in range(given.kills)]
    baseline = describe_step_times(train(WITHOUT_SAVES, lengths, given))

    print("| saves | ms per step: mean (range of the rounds) | steps repeated after a kill: mean (range) |")
    print("|---|---|---|")
    print(f"| none | {baseline} | all |", flush=True)
    for title, variant in VARIANTS.items():
        rounds = train(variant, lengths, given)
        steps = repeated_steps(rounds)
        repeated = f"{statistics.mean(steps):.0f} ({min(steps)} to {max(steps)})"
        print(f"| {title} | {describe_step_times(rounds)} | {repeated} |", flush=True)
