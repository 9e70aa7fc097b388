"""What watching a node of real size costs, beside plain torchrun.

    python -m benchmarks.overhead.large_node [--before CHECKOUT] [--runs 3] [--ignore-sigterm] [--json]

A restart: each of 8 workers has 12 forks, 200 threads, 1,000 open files and 100 sockets, and only sleeps. One is killed
with its forks. The figure is the launcher's CPU time until all new workers have started. Three more nodes have ten
times the files, the sockets or the threads. The options are the defaults.

A compiled model: one worker evaluates a transformer of 32 layers, with hang_timeout. The figure is the share of its
CPU time that threads other than its main thread take.

Each figure is the median of the runs. The exit status is 1 if this checkout misses a target: a restart costs at most
0.5 s more than with torchrun, and at most twice as much on a larger node; and that share is below 1 %.
"""

from __future__ import annotations

import argparse
import json
import os
import signal
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from functools import partial
from pathlib import Path
from typing import NamedTuple

import psutil
from rdzv_redis import RedisServer

from benchmarks.overhead.busy_host import TORCH, TORCHRUN, Figures, Kind, enter_pid_namespace, reap_orphans
from benchmarks.rounds.beside_torch import leave_the_network
from benchmarks.support.checkouts import read_checkout
from rdzv_launcher.proc.processes import read_cpu_clock

SUPPORT = Path(__file__).resolve().parents[1] / "support"
OURS = "rdzv-core"
DEADLINE = 300.0

MOST_EXTRA_SECONDS, MOST_GROWTH, MOST_PERCENT = 0.5, 2.0, 1.0
"""The three targets."""

USUAL = "CPU seconds for a restart"
COMPILED = "percent of a compiled model's CPU time"


class Shape(NamedTuple):
    """What each worker has."""

    loaders: int = 12
    threads: int = 200
    files: int = 1000
    sockets: int = 100


def shapes() -> dict[str, Shape]:
    """Return the usual node, and the three larger ones."""
    usual = Shape()
    return {
        USUAL: usual,
        "the same with ten times the files": usual._replace(files=10 * usual.files),
        "the same with ten times the sockets": usual._replace(sockets=10 * usual.sockets),
        "the same with ten times the threads": usual._replace(threads=10 * usual.threads),
    }


class Launcher(NamedTuple):
    """A torchrun, and the folder in which it runs."""

    process: subprocess.Popen[bytes]
    folder: Path

    def wait_until(self, condition: Callable[[], bool]) -> None:
        """End the benchmark if the launcher ends first."""
        deadline = time.monotonic() + DEADLINE
        while True:
            has_ended = self.process.poll() is not None
            if condition():
                return
            if has_ended or time.monotonic() > deadline:
                sys.exit(f"A job has failed:\n{(self.folder / 'log').read_text()}")
            time.sleep(0.02)

    def count_files(self, pattern: str) -> int:
        """Return how many of these the workers have written."""
        return len([*self.folder.glob(pattern)])

    def cpu_seconds(self) -> float:
        """Return the CPU time of all its threads."""
        nanoseconds = read_cpu_clock(self.process.pid)
        if nanoseconds is None:
            sys.exit("This system does not tell the CPU time of a launcher.")
        return nanoseconds / 1e9


@contextmanager
def launch(kind: Kind, *arguments: object) -> Iterator[Launcher]:
    """Start a torchrun of one node. Afterwards, kill it with all its processes."""
    with tempfile.TemporaryDirectory(prefix="run") as name:
        folder = Path(name)
        where = [f"--rdzv-backend={kind.backend}", f"--rdzv-endpoint={kind.endpoint}", f"--rdzv-id={folder.name}"]
        command = [TORCHRUN, *where, "--local-addr=127.0.0.1", *map(str, arguments)]
        environment = {**os.environ, "PYTHONPATH": kind.python_path, "TMPDIR": name, "OMP_NUM_THREADS": "1"}
        with (folder / "log").open("wb") as log:
            process = subprocess.Popen(command, cwd=folder, env=environment, stdout=log, stderr=log)
        try:
            yield Launcher(process, folder)
        finally:
            with suppress(psutil.NoSuchProcess):
                for child in psutil.Process(process.pid).children(recursive=True):
                    with suppress(psutil.NoSuchProcess):
                        child.kill()
            process.kill()
            process.wait()


def measure_restart(kind: Kind, workers: int, shape: Shape, *, ignores_sigterm: bool) -> float:
    """Return the launcher's CPU seconds from a crash until all workers have started again."""
    options = f"--nproc-per-node={workers}", "--max-restarts=1"
    with launch(kind, *options, SUPPORT / "large_worker.py", *shape, int(ignores_sigterm)) as launcher:
        launcher.wait_until(lambda: launcher.count_files("ready-*") == workers)
        victim = int((launcher.folder / "pid-0").read_text())
        (launcher.folder / "crashed").touch()

        before = launcher.cpu_seconds()
        os.killpg(victim, signal.SIGKILL)
        launcher.wait_until(lambda: launcher.count_files("again-*") == workers)
        return launcher.cpu_seconds() - before


def measure_compiled_model(kind: Kind, layers: int, seconds: float) -> float:
    """Return the percent of the worker's CPU time that its main thread has not used."""
    options = [] if kind.name == TORCH else ["--rdzv-conf=hang_timeout=5m,stall_timeout=1h"]
    with launch(kind, *options, SUPPORT / "compiled_worker.py", layers, seconds) as launcher:
        launcher.wait_until(lambda: launcher.process.poll() == 0)
        return 100 * float((launcher.folder / "share").read_text())


def repeat(title: str, kinds: Sequence[Kind], runs: int, measure: Callable[[Kind], float]) -> Figures:
    """The launchers take turns."""
    print(title, file=sys.stderr)
    figures: Figures = {kind.name: [] for kind in kinds}
    for _ in range(runs):
        for kind in kinds:
            figures[kind.name].append(measure(kind))
            reap_orphans()
    return figures


def meets_targets(rows: dict[str, Figures]) -> bool:
    """Whether this checkout does."""
    ours = {title: statistics.median(figures[OURS]) for title, figures in rows.items()}
    extra_seconds = ours[USUAL] - statistics.median(rows[USUAL][TORCH])
    growth = max(ours[title] for title in shapes()) / ours[USUAL]
    return extra_seconds <= MOST_EXTRA_SECONDS and growth <= MOST_GROWTH and ours[COMPILED] < MOST_PERCENT


def print_table(rows: dict[str, Figures]) -> None:
    """Print each median and its range."""
    for title, figures in rows.items():
        print(title)
        for name, values in figures.items():
            print(f"  {name:22}{statistics.median(values):7.2f}  ({min(values):.2f} to {max(values):.2f})")


def main() -> int:
    """Measure, print a table or JSON, and return the exit status."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--before", type=read_checkout, metavar="CHECKOUT", help="also measure another version")
    parser.add_argument("--runs", type=int, default=3)
    parser.add_argument("--workers", type=int, default=8)
    parser.add_argument("--ignore-sigterm", action="store_true", help="the workers do; torchrun then waits for 30 s")
    parser.add_argument("--layers", type=int, default=32, help="of the compiled model")
    parser.add_argument("--seconds", type=float, default=10.0, help="for which the compiled model runs")
    parser.add_argument("--json", action="store_true", help="print one JSON value instead of a table")
    given = parser.parse_args()
    enter_pid_namespace()
    leave_the_network()  # a TCPStore asks DNS for names, and a lost answer costs 5 s

    rows: dict[str, Figures] = {}
    with RedisServer() as server:
        kinds = [
            Kind(name=TORCH, backend="c10d", endpoint="127.0.0.1:0"),
            Kind(name=OURS, backend="redis", endpoint=server.endpoint),
        ]
        if given.before:
            kinds.append(
                Kind(name="the other checkout", backend="redis", endpoint=server.endpoint, checkout=given.before)
            )

        for title, shape in shapes().items():
            restart = partial(measure_restart, workers=given.workers, shape=shape, ignores_sigterm=given.ignore_sigterm)
            rows[title] = repeat(title, kinds, given.runs, restart)
        evaluation = partial(measure_compiled_model, layers=given.layers, seconds=given.seconds)
        rows[COMPILED] = repeat(COMPILED, kinds, given.runs, evaluation)

    if given.json:
        print(json.dumps(rows))
    else:
        print_table(rows)
    return 0 if meets_targets(rows) else 1


if __name__ == "__main__":
    sys.exit(main())
