"""Runs the trials of one seed in a fork for each rank, so that no seed affects another."""

from __future__ import annotations

import faulthandler
import multiprocessing
import os
import pickle
import sys
import tempfile
from collections.abc import Callable
from dataclasses import replace
from multiprocessing.connection import wait
from pathlib import Path
from types import ModuleType

from tests.jobs.trainers.exact.configurations import Configuration
from tests.jobs.trainers.exact.devices import enter_device
from tests.jobs.trainers.exact.results import Trial
from tests.jobs.trainers.exact.starts import Rank

MOST_SECONDS = 180
"""For one seed. It only shows that the ranks do not hang."""

Play = Callable[[Rank], list[Trial]]


class BrokenSeedError(Exception):
    """The seed has no verdict."""


def run_in_forks(trainer: ModuleType, configuration: Configuration, play: Play, *, verbose: bool) -> list[Trial]:
    """Call ``play`` in each rank, and return its trials with the endings of all ranks."""
    context = multiprocessing.get_context("fork")
    barrier = context.Barrier(configuration.ranks)

    with tempfile.TemporaryDirectory() as name:
        folder = Path(name)
        ranks = [Rank(trainer, configuration, number, barrier) for number in range(configuration.ranks)]
        processes = [context.Process(target=_run_rank, args=(rank, play, folder, verbose)) for rank in ranks]
        for process in processes:
            process.start()
        _wait_for(processes)

        results = [folder / f"result-{rank.number}" for rank in ranks]
        if not all(result.exists() for result in results):
            logs = [line for log in sorted(folder.glob("log-*")) for line in log.read_text().splitlines()[-40:]]
            raise BrokenSeedError("\n        ".join(["a rank has hung or died", *logs]))
        by_rank = [pickle.loads(result.read_bytes()) for result in results]
    return [_merge(trials) for trials in zip(*by_rank, strict=True)]


def _enter_rank(rank: int, ranks: int) -> None:
    """Set the variables that torchrun would set, with one worker on each node."""
    os.environ.update(RANK=str(rank), GROUP_RANK=str(rank), LOCAL_RANK="0", LOCAL_WORLD_SIZE="1")
    os.environ.update(WORLD_SIZE=str(ranks), MASTER_ADDR="127.0.0.1", TORCHELASTIC_RUN_ID="sweep")


def _run_rank(rank: Rank, play: Play, folder: Path, verbose: bool) -> None:
    os.chdir(folder)
    if not verbose:
        log = os.open(f"log-{rank.number}", os.O_WRONLY | os.O_CREAT)
        os.dup2(log, sys.stdout.fileno())
        os.dup2(log, sys.stderr.fileno())
    faulthandler.dump_traceback_later(MOST_SECONDS, exit=True)

    if rank.configuration.is_distributed:
        _enter_rank(rank.number, rank.configuration.ranks)
    enter_device(rank.number)
    rank.trainer.enter_rank(rank.number)
    trials = play(rank)
    Path(f"result-{rank.number}").write_bytes(pickle.dumps(trials))


def _wait_for(processes: list[multiprocessing.Process]) -> None:
    """As a launcher does, end the other ranks when one has failed."""
    running = {process.sentinel: process for process in processes}
    while running:
        process = running.pop(wait(running)[0])
        process.join()
        if process.exitcode:
            for other in running.values():
                other.kill()


def _merge(trials: tuple[Trial, ...]) -> Trial:
    """Join what each rank has seen of one trial."""
    resumes = []
    for of_ranks in zip(*(trial.resumes for trial in trials), strict=True):
        resumes.append(replace(of_ranks[0], endings=tuple(resume.endings[0] for resume in of_ranks)))
    return Trial(tuple(trial.undisturbed[0] for trial in trials), resumes)
