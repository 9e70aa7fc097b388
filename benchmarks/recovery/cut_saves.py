"""How often the loss of another node leaves an unreadable checkpoint, beside torch's c10d.

    python -m benchmarks.recovery.cut_saves [--kills 30] [--before COMMIT]

Rank 0 of two nodes spends half its time in saves that are not atomic, and the other node is killed at a random moment.
When rank 0's worker has ended, the benchmark reads the checkpoint from which the script would resume. Each kill has a
job of its own, and all launchers get the same moments. The workers are forks. The scripts ``transformers`` and
``lightning`` need `make trainers`.

With the script ``preempted``, the other node gets SIGTERM instead, and rdzv-core has the README's options.

The exit status is 1 if rdzv-core leaves more unreadable checkpoints than torch.
"""

from __future__ import annotations

import argparse
import json
import random
import signal
import sys
import tempfile
import time
import zipfile
from collections.abc import Callable
from contextlib import ExitStack
from itertools import product
from pathlib import Path
from typing import NamedTuple

from rdzv_redis import RedisServer

from benchmarks.recovery.next_step import listens
from benchmarks.support.tables import print_table
from rdzv_core.kit.servers import free_port
from tests.compat.releases import install
from tests.jobs.fork_server import ForkServer
from tests.jobs.launcher import TRAINERS, WORKERS, Job, Node, python_path
from tests.jobs.queries import others, with_rank

TRAINING = Path(__file__).parents[1] / "support/training"
OURS = "rdzv-core"
TORCH = "torch's c10d"
LONG_JOB = {"drain_bad_nodes": "true", "hang_timeout": "5m", "stall_timeout": "1h", "leave_notice": "25s"}


def is_file_readable(folder: Path) -> bool:
    """``torch.save`` writes a ZIP file, whose table of contents comes last."""
    return zipfile.is_zipfile(folder / "checkpoint.pt")


def is_newest_folder_readable(folder: Path) -> bool:
    """Transformers resumes from its newest folder, whole or not. It writes the trainer's state last."""
    newest = max(folder.glob("checkpoints/checkpoint-*"), key=lambda path: int(path.name.removeprefix("checkpoint-")))
    try:
        json.loads((newest / "trainer_state.json").read_text())
    except FileNotFoundError, ValueError:
        return False
    return (newest / "model.safetensors").exists() and zipfile.is_zipfile(newest / "optimizer.pt")


class Script(NamedTuple):
    program: str
    modules: list[str]
    """What the fork server imports for it."""
    is_readable: Callable[[Path], bool]
    is_preempted: bool = False


SCRIPTS = {
    "ddp": Script("in_place", [], is_file_readable),
    "transformers": Script(
        "trainer_in_place",
        ["transformers.trainer", "transformers.models.gpt2.modeling_gpt2"],
        is_newest_folder_readable,
    ),
    "lightning": Script("lightning_in_place", ["lightning"], is_file_readable),
    "preempted": Script("in_place", [], is_file_readable, is_preempted=True),
}


class Launcher(NamedTuple):
    fork_server: ForkServer
    redis: str | None
    """The endpoint of the backend; None for torch's c10d."""


class Kill(NamedTuple):
    was_in_save: bool
    is_readable: bool


def start(stack: ExitStack, script: Script, launcher: Launcher, megabytes: int) -> Job:
    """Return a job of two nodes that may go on with one."""
    folder = Path(stack.enter_context(tempfile.TemporaryDirectory()))
    port = free_port()
    job = Job(
        folder=folder,
        backend="redis" if launcher.redis else "c10d",
        endpoint=launcher.redis or f"127.0.0.1:{port}",
        nnodes="1:2",
        worker=str(TRAINING / script.program),
        arguments=[str(folder), str(megabytes)],
        conf=LONG_JOB if script.is_preempted and launcher.redis else {},
        max_restarts=3,
        fork_server=launcher.fork_server,
        environment={"PET_RUN_PATH": "1", "PET_START_METHOD": "fork", "PYTHONPATH": python_path(WORKERS)},
        patience=300,
    )
    job.environment["RDZV_TEST_OTHER_DISK"] = stack.enter_context(tempfile.TemporaryDirectory(dir="/dev/shm"))
    stack.enter_context(job)

    # With torch, the first node hosts the store and gets rank 0. So the store outlives the kill.
    job.start("first")
    if not launcher.redis:
        job.wait(lambda: listens(port), "torch's store")
    job.start("second")
    job.wait(lambda: all(node.lives() for node in job.nodes.values()), "the workers")
    return job


def is_saving(node: Node, at: float) -> bool:
    events = [line["event"] for line in node.progress() if line["at"] <= at]
    return events[-1] == "saving"


def measure(script: Script, launcher: Launcher, phase: float, megabytes: int) -> Kill:
    """``phase``, from 0 to 1, places the kill between the end of one save and the end of the next."""
    with ExitStack() as stack:
        job = start(stack, script, launcher, megabytes)
        saver = with_rank(job, 0)
        (victim,) = others(job, saver)
        (worker,) = saver.worker_pids()

        job.wait(lambda: len(saver.progress("saved")) >= 2, "two saves")
        first, second = (line["at"] for line in saver.progress("saved")[:2])
        job.let_pass(phase * (second - first))

        if script.is_preempted:
            job.nodes[victim].signal(signal.SIGTERM)
            job.wait(lambda: not job.nodes[victim].worker_pids(), "the end of the preempted worker")
            killed_at = time.monotonic()
        else:
            killed_at = time.monotonic()
            job.nodes[victim].kill()

        job.wait(lambda: worker not in saver.worker_pids(), "the end of rank 0's worker")
        return Kill(was_in_save=is_saving(saver, killed_at), is_readable=script.is_readable(job.folder))


def measure_script(name: str, pythons: dict[str, Path], redis: str, given: argparse.Namespace) -> dict[str, list[Kill]]:
    """Return the kills of each launcher. The launchers take turns, so a busy machine affects all alike."""
    script = SCRIPTS[name]
    rng = random.Random(given.seed)
    phases = [rng.random() for _ in range(given.kills)]

    with ExitStack() as stack:
        launchers = {}
        for title, python in pythons.items():
            fork_server = stack.enter_context(ForkServer(script.modules, [TRAINERS], python=python))
            launchers[title] = Launcher(fork_server, None if title == TORCH else redis)

        kills: dict[str, list[Kill]] = {title: [] for title in launchers}
        for phase, title in product(phases, launchers):
            kills[title].append(measure(script, launchers[title], phase, given.megabytes))
            print(f"{name}, {title}, at {phase:.2f}: {kills[title][-1]}", file=sys.stderr, flush=True)
        return kills


def count_unreadable(kills: list[Kill]) -> int:
    return sum(1 for kill in kills if not kill.is_readable)


def count_in_save(kills: list[Kill]) -> int:
    return sum(1 for kill in kills if kill.was_in_save)


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--kills", type=int, default=30, help="for each script and launcher")
    parser.add_argument("--scripts", nargs="+", choices=SCRIPTS, default=[*SCRIPTS])
    parser.add_argument("--megabytes", type=int, default=300, help="of a checkpoint")
    parser.add_argument("--seed", type=int, default=0, help="of the moments")
    parser.add_argument("--before", metavar="COMMIT", help="also install and measure this commit")
    parser.add_argument("--json", action="store_true", help="print all kills")
    given = parser.parse_args()

    with tempfile.TemporaryDirectory() as folder, RedisServer() as server:
        pythons = {OURS: Path(sys.executable), TORCH: Path(sys.executable)}
        if given.before:
            pythons[given.before] = install(given.before, Path(folder)).python
        rows = {name: measure_script(name, pythons, server.endpoint, given) for name in given.scripts}

    if given.json:
        as_dicts = {
            name: {title: [kill._asdict() for kill in kills] for title, kills in row.items()}
            for name, row in rows.items()
        }
        print(json.dumps(as_dicts))
    else:
        print_table(f"unreadable checkpoints after {given.kills} kills", rows, count_unreadable)
        print_table("kills during a save", rows, count_in_save)

    is_worse = any(count_unreadable(row[OURS]) > count_unreadable(row[TORCH]) for row in rows.values())
    return int(is_worse)


if __name__ == "__main__":
    sys.exit(main())
