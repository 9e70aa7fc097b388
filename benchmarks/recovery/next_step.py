"""From SIGKILL of one node of three to the next optimizer step, with plain torchrun and an ordinary script.

    python -m benchmarks.recovery.next_step [--script trainer] [--like-nccl] [--spare] [--before CHECKOUT] [--json]

The chart shows all jobs in the file of --keep: run it once for each, with --chart FILE.

The variants take turns: torch's own c10d, and Redis with cold and with warm workers.
All options have their defaults, but torch also runs with its shortest timeouts.
A phase ends when the last node has ended it. Each column is the run with the median total.
It fails if a standby has not imported torch, or if a worker of the warm variant restarts cold.
"""

from __future__ import annotations

import argparse
import json
import math
import os
import re
import signal
import socket
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterable, Iterator
from contextlib import closing, suppress
from datetime import datetime
from pathlib import Path

import psutil
from rdzv_redis import RedisServer

from benchmarks.support.chart import stacked_bars
from benchmarks.support.checkouts import read_checkout, source_folders
from rdzv_core.kit.servers import free_port
from tests.jobs.fork_server import begin_like_a_command
from tests.jobs.launcher import TRAINERS

VARIANTS = {
    "c10d": "torch's c10d",
    "tuned": "torch's c10d, tuned",
    "before": "the other checkout",
    "cold": "rdzv-core",
    "warm": "with warm workers",
}
OF_TORCH = {"c10d": "", "tuned": "last_call_timeout=1,keep_alive_interval=1,keep_alive_max_attempt=2"}
"""The options of torch's variants. It takes whole seconds, and with one attempt a punctual node would count as dead."""

PHASES = {
    "round": "notice, stop, new round",
    "imports": "Python and imports",
    "model": "model, DDP, AdamW",
    "step": "load, first step",
}
TOTAL, RATE = "total", "steps per second before"

SCRIPTS = {"mlp": "DDP", "gpt2": "GPT-2", "trainer": "Trainer", "with_lightning": "Lightning"}
"""The files in training/, with their names in the chart."""

NOTE = "A small model on two CPU cores. A real job adds the set-up of NCCL, torch.compile and its checkpoint."

STEPS = 25
"""So many steps give the rate."""

STARTS_WORKERS = re.compile(r"^I(\d{4} [\d:.]+) .*Starting worker group", re.MULTILINE)
"""A line of torch's log. So the end of a rendezvous is measured alike for all variants."""

STANDBY_IS_READY = re.compile(r"(The standby of .* is ready\..*)\n")

Row = dict[str, float]


class TimedLaunchers:
    """Launchers on this machine, each with a log in ``folder``."""

    def __init__(self, folder: str, variant: str, endpoint: str, given: argparse.Namespace) -> None:
        self.launchers: dict[str, psutil.Popen] = {}
        self._folder, self._patience = Path(folder), given.patience
        self._command = [
            str(Path(sys.executable).with_name("torchrun")),
            *("--nnodes=2:3", "--max-restarts=3", "--local-addr=127.0.0.1", "--rdzv-id=recovery"),
            f"--rdzv-backend={'c10d' if variant in OF_TORCH else 'redis'}",
            f"--rdzv-conf={OF_TORCH.get(variant, '')}",
            f"--rdzv-endpoint={endpoint}",
            str(Path(__file__).parents[1] / "support/training" / f"{given.script}.py"),
        ]
        path = source_folders(given.before) if variant == "before" else []
        path += filter(None, os.environ.get("PYTHONPATH", "").split(os.pathsep))
        if given.script != "mlp":
            path += [str(TRAINERS), str(TRAINERS.with_name("programs"))]
        self._environment = {
            **os.environ,
            "PYTHONPATH": os.pathsep.join(map(os.path.abspath, path)),
            "RDZV_WARM_WORKERS": str(variant == "warm"),
            "GPU_SECONDS": str(given.gpu_seconds),
            "LIKE_NCCL": str(given.like_nccl),
            "OMP_NUM_THREADS": "1",
            "GLOO_SOCKET_IFNAME": "lo",
            "LOGLEVEL": "INFO",
        }
        if variant in OF_TORCH:  # otherwise its new workers find the keys of the last round, and often fail
            self._environment["TORCH_DISABLE_SHARE_RDZV_TCP_STORE"] = "1"

    def start(self, node: str) -> None:
        with (self._folder / node).open("w") as log:
            self.launchers[node] = psutil.Popen(
                self._command,
                stdout=log,
                stderr=subprocess.STDOUT,
                cwd=self._folder,
                env=self._environment,
                preexec_fn=begin_like_a_command,
            )

    def log(self, node: str) -> str:
        return (self._folder / node).read_text()

    def round_log(self, node: str) -> str:
        """Return what a node has logged since it last started its workers."""
        return STARTS_WORKERS.split(self.log(node))[-1]

    def times(self, node: str, phase: str) -> list[float]:
        """When the latest worker of a node has ended a phase."""
        *earlier, latest = STARTS_WORKERS.split(self.log(node))
        if phase == "round":
            return [
                datetime.strptime(f"{datetime.now().year}{at}", "%Y%m%d %H:%M:%S.%f").timestamp() for at in earlier[-1:]
            ]
        return [float(at) for at in re.findall(rf"mark {phase} (\S+)\n", latest)]

    def wait(self, nodes: Iterable[str], condition: Callable[[str], object]) -> None:
        deadline = time.monotonic() + self._patience
        for node in nodes:
            while not condition(node):
                if time.monotonic() > deadline or self.launchers[node].poll() is not None:
                    raise TimeoutError(f"Node {node} has ended, or hangs. Its log ends with:\n{self.log(node)[-1000:]}")
                time.sleep(0.05)

    def kill(self, node: str) -> float:
        """Kill all processes of a node; return when."""
        launcher, processes = self.launchers.pop(node), []
        with suppress(psutil.NoSuchProcess):
            launcher.suspend()  # so that it starts no other
            processes = [launcher, *launcher.children(recursive=True)]
        at = time.time()
        for process in processes:
            with suppress(psutil.NoSuchProcess):
                process.kill()
        launcher.wait()
        return at

    def close(self) -> None:
        for node in list(self.launchers):
            self.kill(node)


def listens(port: int) -> bool:
    with socket.socket() as probe:
        return probe.connect_ex(("127.0.0.1", port)) == 0


def begin(job: TimedLaunchers, port: int, *, spare: bool) -> None:
    for node in "abc":
        job.start(node)
        job.wait(node, lambda _: listens(port))  # torch's store is in the first launcher, which is never killed
    job.wait("abc", lambda node: job.times(node, "step"))
    if spare:
        job.start("d")
        job.wait("d", lambda node: "Rendezvous'ing" in job.log(node))


def await_standbys(job: TimedLaunchers) -> None:
    """Wait until each node's standby is ready. Exit if one lacks torch, because its restart would not be warm."""
    job.wait(job.launchers, lambda node: STANDBY_IS_READY.search(job.round_log(node)))
    for node in job.launchers:
        for line in STANDBY_IS_READY.findall(job.round_log(node)):
            if re.search(r"has not imported torch\b", line):
                sys.exit(f"Warm workers cannot be measured. Node {node} has logged:\n{line}")


def require_warm_starts(job: TimedLaunchers) -> None:
    """Exit unless each node's standby has become its worker."""
    for node in job.launchers:
        log = job.round_log(node)
        if "starts warm" not in log or re.search(r"has yet to import torch\b", log):
            sys.exit(f"Warm workers cannot be measured. Node {node} has restarted cold:\n{log[:1000]}")


def settle(job: TimedLaunchers, variant: str) -> float:
    """Wait until only the training computes. Return its steps per second."""
    if variant == "warm":
        await_standbys(job)
    first = len(job.times("a", "step"))
    job.wait("a", lambda node: len(job.times(node, "step")) > first + STEPS)
    steps = job.times("a", "step")
    return STEPS / (steps[first + STEPS] - steps[first])


def lose_a_node(job: TimedLaunchers) -> Row:
    """Kill a member, but not rank 0, whose death is noticed sooner. The total is infinite if no step follows."""
    ranks = {node: re.findall(r"group_rank=(\d+)", job.log(node))[-1:] for node in job.launchers if node != "a"}
    killed = last = job.kill(next(node for node, rank in ranks.items() if rank not in ([], ["0"])))
    try:
        job.wait(job.launchers, lambda node: job.times(node, "round") > [killed] and job.times(node, "step"))
    except TimeoutError as error:
        print(error, file=sys.stderr)
        return {TOTAL: math.inf}
    row = {}
    for phase, title in PHASES.items():
        end = max(job.times(node, phase)[0] for node in job.launchers)
        row[title], last = end - last, end
    return {**row, TOTAL: last - killed}


def measure(variant: str, given: argparse.Namespace) -> Iterator[tuple[str, Row]]:
    """Run one job, and yield each scene with its times. With a spare, the job loses a second node afterwards."""
    with RedisServer() as server, tempfile.TemporaryDirectory() as folder:
        port = free_port() if variant in OF_TORCH else server.get_port()
        with closing(TimedLaunchers(folder, variant, f"127.0.0.1:{port}", given)) as job:
            begin(job, port, spare=given.spare)
            name = given.script + " like NCCL" * given.like_nccl
            for scene in [f"{name} with a spare"] * given.spare + [name]:
                row = {RATE: settle(job, variant), **lose_a_node(job)}
                has_recovered = row[TOTAL] != math.inf
                if has_recovered and variant == "warm":
                    require_warm_starts(job)

                yield scene, row
                if not has_recovered:
                    return


def medians(runs: dict[str, list[Row]]) -> dict[str, Row]:
    """Return the run with the median total of each variant, by its title."""
    ordered = {title: sorted(runs.get(name, []), key=lambda row: row[TOTAL]) for name, title in VARIANTS.items()}
    return {title: rows[len(rows) // 2] for title, rows in ordered.items() if rows}


def bars_of(scenes: dict[str, dict[str, list[Row]]]) -> dict[str, Row]:
    """Return the median runs of the jobs without a spare, by their names in the chart."""
    endings = {
        "c10d": ", torch's c10d",
        "tuned": ", torch's c10d, tuned",
        "cold": ", rdzv-core",
        "warm": ", rdzv-core, warm",
    }
    return {
        f"{title}{waits}{ending}": row
        for script, title in SCRIPTS.items()
        for waits in ("", " like NCCL")
        for variant, ending in endings.items()
        for row in medians({variant: scenes.get(script + waits, {}).get(variant, [])}).values()
    }


def table(scene: str, columns: dict[str, Row]) -> str:
    lines = [f"| {scene}, seconds | " + " | ".join(columns) + " |", "|---" * (1 + len(columns)) + "|"]
    for title in (*PHASES.values(), TOTAL, RATE):
        cells = (f"{row[title]:.2f}" if title in row else "" for row in columns.values())
        lines.append(f"| {title} | " + " | ".join(cells) + " |")
    return "\n".join(lines) + "\n"


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    usual = [*OF_TORCH, "cold", "warm"]
    parser.add_argument("--variants", nargs="+", choices=usual, default=usual)
    parser.add_argument("--before", type=read_checkout, metavar="CHECKOUT", help="also measure another version, cold")
    parser.add_argument("--script", choices=SCRIPTS, default="mlp", help="all but mlp need `make programs`")
    parser.add_argument("--like-nccl", action="store_true", help="workers that lose a peer wait, and do not fail")
    parser.add_argument("--spare", action="store_true", help="first lose a node whose place a spare takes")
    parser.add_argument("--gpu-seconds", type=float, default=0.1, help="a pause in each step, in place of a GPU")
    parser.add_argument("--patience", type=float, default=120, help="seconds after which a job is given up")
    parser.add_argument("--runs", type=int, default=3)
    parser.add_argument("--chart", type=Path, metavar="SVG", help="draw the phases into this file")
    parser.add_argument("--keep", type=Path, metavar="JSON", help="add each run to this file, and show all in it")
    parser.add_argument("--json", action="store_true", help="print all runs")
    given = parser.parse_args()
    scenes: dict[str, dict[str, list[Row]]] = {}
    if given.keep and given.keep.exists():
        scenes = json.loads(given.keep.read_text())
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    for _ in range(given.runs):
        for variant in ["before"] * bool(given.before) + given.variants:
            for scene, row in measure(variant, given):
                print(f"{scene}, {variant}: {row[TOTAL]:.2f} s", file=sys.stderr)
                scenes.setdefault(scene, {}).setdefault(variant, []).append(row)
                if given.keep:
                    given.keep.write_text(json.dumps(scenes))
    if given.chart:
        title = "From SIGKILL of one node of three to the next optimizer step"
        missing = f"no step within {given.patience:g} s"
        given.chart.write_text(stacked_bars(title, bars_of(scenes), list(PHASES.values()), missing, NOTE))
    if given.json:
        print(json.dumps(scenes).replace("Infinity", "null"))
    else:
        print(*(table(scene, medians(runs)) for scene, runs in scenes.items()), sep="\n", end="")


if __name__ == "__main__":
    main()
