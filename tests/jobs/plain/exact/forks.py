"""Starts a job in a fork for each rank. The forks share this process's imports."""

from __future__ import annotations

import faulthandler
import multiprocessing
import os
import signal
import sys
import tempfile
from contextlib import suppress
from multiprocessing.connection import wait
from pathlib import Path

import torch.distributed as dist

from tests.jobs.plain.exact.configurations import Configuration
from tests.jobs.plain.exact.probe import Probe, read_journal
from tests.jobs.plain.exact.records import Disturbance, Start
from tests.jobs.plain.exact.script import Script
from tests.jobs.trainers.exact.devices import BACKEND, enter_device

MOST_SECONDS = 120
"""For one start. It only shows that the ranks do not hang."""


class JobFailedError(Exception):
    """A rank has raised, hung or died, but not by a disturbance."""


def start_job(configuration: Configuration, folder: Path | None, disturbance: Disturbance | None = None) -> Start:
    """Run the script until it ends, or the disturbance stops it. Without a folder, the script has none of our lines."""
    context = multiprocessing.get_context("fork")
    ranks = range(configuration.ranks)

    with tempfile.TemporaryDirectory() as name:
        home = Path(name)
        processes = []
        for rank in ranks:
            (home / f"journal-{rank}").touch()
            processes.append(context.Process(target=_run_rank, args=(configuration, rank, home, folder, disturbance)))
        _run_until_one_fails(processes)

        journals = [list(read_journal(home / f"journal-{rank}")) for rank in ranks]
        notes = [dict(journal) for journal in journals]
        is_stopped = any("stopped" in each for each in notes)
        if not is_stopped and any(process.exitcode for process in processes):
            raise JobFailedError(_describe_failure(home, processes))

    return Start(
        first_step=max(each.get("first step", 0) for each in notes),  # a kill may come before a rank has begun
        places=[value for kind, value in journals[0] if kind == "place"],
        disturbance=disturbance if is_stopped else None,
        endings=[] if is_stopped else [each["ending"] for each in notes],
    )


def _run_rank(
    configuration: Configuration, rank: int, home: Path, folder: Path | None, disturbance: Disturbance | None
) -> None:
    os.setpgid(0, 0)
    log = os.open(home / f"log-{rank}", os.O_WRONLY | os.O_CREAT)
    os.dup2(log, sys.stdout.fileno())
    os.dup2(log, sys.stderr.fileno())
    signal.alarm(MOST_SECONDS)  # faulthandler's own timer would hang the processes that a loader forks
    faulthandler.register(signal.SIGALRM, chain=True)

    enter_device(rank)
    store = dist.FileStore(str(home / "store"), configuration.ranks)
    dist.init_process_group(BACKEND, store=store, rank=rank, world_size=configuration.ranks)
    probe = Probe(home / f"journal-{rank}", folder, disturbance)
    probe.note("ending", Script(configuration, folder, probe).run())
    dist.barrier()


def _run_until_one_fails(processes: list[multiprocessing.Process]) -> None:
    """As a launcher does, kill the other ranks when one has failed."""
    running = {}
    try:
        for process in processes:
            process.start()
            running[process.sentinel] = process

        while running:
            process = running.pop(wait(running)[0])
            process.join()
            if process.exitcode:
                return
    finally:
        for process in running.values():
            with suppress(ProcessLookupError):  # it may not have its own group yet
                os.killpg(process.pid, signal.SIGKILL)
            process.kill()
            process.join()


def _describe_failure(home: Path, processes: list[multiprocessing.Process]) -> str:
    lines = [f"the ranks exit with {[process.exitcode for process in processes]}"]
    for log in sorted(home.glob("log-*")):
        lines += [f"{log.name}: {line}" for line in log.read_text().splitlines()[-25:]]
    return "\n        ".join(lines)
