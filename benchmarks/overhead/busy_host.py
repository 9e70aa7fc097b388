"""What a launcher costs beside torch's c10d: its start, a restart among many processes, and idling.

    python -m benchmarks.overhead.busy_host [--before CHECKOUT] [--only start|restart|idle] [--runs 5] [--json]

Each launcher is a real torchrun of one node, with default options. Each worker is a shell with 8 children.
A restart lasts from SIGKILL for one of 16 workers until all 16 new ones have their children. The launchers take turns.
It is the first restart of a new launcher: rdzv-core pauses before later ones, if the rounds fail without progress.
The idle launchers all run at the same time, and all their threads count. Each figure is the median of the runs.

The exit status is 1 if a figure of this checkout is more than twice torch's. An idle launcher on a folder may take
four times torch's CPU time.
Where the system allows it, all runs in a PID namespace of its own, so other programs do not see the idle processes.
"""

from __future__ import annotations

import argparse
import ctypes
import json
import os
import random
import shutil
import signal
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, closing, contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path

import psutil
from rdzv_redis import RedisServer

from benchmarks.rounds.beside_torch import leave_the_network
from benchmarks.support.checkouts import read_checkout, source_folders

TORCH = "torch's c10d"
IDLE_TITLE = "ms of CPU time in an idle second"
WORKERS = 16
DEADLINE = 300.0

LIMIT = 2.0
"""How many times torch's figure each of our figures may be."""

IDLE_FOLDER_LIMIT = 4.0
"""The limit for an idle launcher on a folder. A folder cannot push a change, so the launcher must poll it."""

SETTLING_SECONDS = 5.0
"""A launcher polls a folder more often just after a round has formed."""

TORCHRUN = str(Path(sys.executable).with_name("torchrun"))
"""Not ``python -m torch.distributed.run``: a frame of runpy slows down each stack inspection in torch's rendezvous."""

WORKER = """
exec 3<&0
for child in 1 2 3 4 5 6 7 8; do cat <&3 & done
echo $$ >> started
wait
"""
"""``cat`` waits for the end of a pipe. So no process outlives this program, also if it is killed."""

Figures = dict[str, list[float]]
"""By kind of launcher: one for each run."""


@dataclass(frozen=True, kw_only=True)
class Kind:
    """One kind of launcher."""

    name: str
    backend: str
    endpoint: str
    checkout: Path | None = None
    """Another version of rdzv-core; None for the installed version."""

    @property
    def python_path(self) -> str:
        if self.checkout is None:
            return ""
        return os.pathsep.join(map(str, source_folders(self.checkout)))


class Launcher:
    """One torchrun, which runs in ``folder``."""

    def __init__(self, kind: Kind, folder: Path, workers: int, *options: str) -> None:
        self.name, self._folder, self._workers = kind.name, folder, workers
        (folder / "started").touch()
        (folder / "worker.sh").write_text(WORKER)
        where = [f"--rdzv-backend={kind.backend}", f"--rdzv-endpoint={kind.endpoint}", f"--rdzv-id={folder.name}"]
        command = [TORCHRUN, *where, "--local-addr=127.0.0.1", *options]
        command += [f"--nproc-per-node={workers}", "--no-python", "sh", "worker.sh"]
        environment = {**os.environ, "PYTHONPATH": kind.python_path, "TMPDIR": str(folder)}
        with (folder / "log").open("wb") as log:
            self._process = subprocess.Popen(
                command, cwd=folder, env=environment, stdin=subprocess.PIPE, stdout=log, stderr=log
            )

    def await_workers(self, rounds: int) -> list[int]:
        """Wait until the workers of so many rounds have started. Return those of the last one."""
        deadline = time.monotonic() + DEADLINE
        while len(pids := (self._folder / "started").read_text().split()) < rounds * self._workers:
            if self._process.poll() is not None or time.monotonic() > deadline:
                sys.exit(f"The workers of {self.name} have not started:\n{(self._folder / 'log').read_text()}")
            time.sleep(0.005)
        if len(pids) > rounds * self._workers:
            sys.exit(f"{self.name} has restarted without a fault:\n{(self._folder / 'log').read_text()}")
        return [int(pid) for pid in pids[-self._workers :]]

    def restart(self) -> float:
        """Kill a worker of the first round. Return the seconds until all workers run again."""
        victim = self.await_workers(1)[0]
        time.sleep(random.SystemRandom().uniform(0.5, 0.6))  # the fault comes at any time between two checks
        began = time.monotonic()
        os.kill(victim, signal.SIGKILL)
        self.await_workers(2)
        return time.monotonic() - began

    def cpu_seconds(self) -> float:
        """Return the CPU time of all threads, also of those that have ended. ``/proc`` has it only in ticks."""
        clock = ctypes.c_int()
        if self._process.poll() is not None or ctypes.CDLL(None).clock_getcpuclockid(
            self._process.pid, ctypes.byref(clock)
        ):
            sys.exit(f"Cannot read the CPU time of {self.name}:\n{(self._folder / 'log').read_text()}")
        return time.clock_gettime(clock.value)

    def megabytes(self) -> float:
        """Return the resident memory."""
        return float(psutil.Process(self._process.pid).memory_info().rss / 1e6)

    def close(self) -> None:
        """End the launcher, and then its workers by closing their pipe."""
        self._process.kill()
        self._process.communicate()


@contextmanager
def launch(kinds: Sequence[Kind], workers: int, *options: str) -> Iterator[list[Launcher]]:
    """Start one launcher of each kind, and wait for their workers."""
    with ExitStack() as stack:
        folders = [Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="run"))) for _ in kinds]
        launchers = [
            stack.enter_context(closing(Launcher(kind, folder, workers, *options)))
            for kind, folder in zip(kinds, folders, strict=True)
        ]
        for launcher in launchers:
            launcher.await_workers(1)
        yield launchers


@contextmanager
def idle_processes(count: int) -> Iterator[None]:
    """Keep so many processes waiting for the end of a pipe."""
    reader, writer = os.pipe()
    started = []
    try:
        for _ in range(count):
            started.append(subprocess.Popen(["cat"], stdin=reader))
        yield
    finally:
        os.close(reader)
        os.close(writer)
        for process in started:
            process.wait()


def measure_starts(kinds: Sequence[Kind], runs: int) -> dict[str, Figures]:
    """Return what a launcher has used when its worker runs. That includes the import of torch."""
    seconds: Figures = {kind.name: [] for kind in kinds}
    megabytes: Figures = {kind.name: [] for kind in kinds}
    for _ in range(runs):
        for kind in kinds:
            with launch([kind], 1) as (launcher,):
                seconds[kind.name].append(launcher.cpu_seconds())
                megabytes[kind.name].append(launcher.megabytes())
    reap_orphans()
    return {"seconds of CPU time for the start": seconds, "MB of memory after the start": megabytes}


def measure_restarts(kinds: Sequence[Kind], processes: int, runs: int) -> Figures:
    """Return the seconds of each first restart among so many idle processes."""
    figures: Figures = {kind.name: [] for kind in kinds}
    with idle_processes(processes):
        for _ in range(runs):
            with launch(kinds, WORKERS, "--max-restarts=1") as launchers:
                for launcher in launchers:
                    figures[launcher.name].append(launcher.restart())
            reap_orphans()
    return figures


def measure_idling(kinds: Sequence[Kind], workers: int, runs: int, seconds: float) -> Figures:
    """Return the milliseconds of CPU time in each second."""
    figures: Figures = {kind.name: [] for kind in kinds}
    with launch(kinds, workers) as launchers:
        time.sleep(SETTLING_SECONDS)
        for _ in range(runs):
            began, before = time.monotonic(), [launcher.cpu_seconds() for launcher in launchers]
            time.sleep(seconds)
            for launcher, used in zip(launchers, before, strict=True):
                figures[launcher.name].append(1000 * (launcher.cpu_seconds() - used) / (time.monotonic() - began))
        for launcher in launchers:
            launcher.await_workers(1)
    return figures


def enter_pid_namespace() -> None:
    """Run this program anew as process 1 of a namespace. Linux ends all others in it when that one ends."""
    if os.getpid() == 1:
        signal.signal(signal.SIGTERM, signal.default_int_handler)  # process 1 ignores a signal that has no handler
        return
    as_root = [] if os.geteuid() == 0 else ["--map-root-user"]
    unshare = ["unshare", *as_root, "--pid", "--mount-proc", "--kill-child"]
    if shutil.which("unshare") and not subprocess.run([*unshare, "true"], capture_output=True, check=False).returncode:
        os.execvp("unshare", [*unshare, sys.executable, *sys.orig_argv[1:]])
    print("Cannot create a PID namespace. Other programs will see the idle processes.", file=sys.stderr)


def reap_orphans() -> None:
    """Process 1 inherits the workers' children. Their zombies would count as processes of the host."""
    with suppress(ChildProcessError):
        while os.waitpid(-1, os.WNOHANG)[0]:
            pass


def ratio(figures: Figures, name: str) -> float:
    """Return how many times torch's figure that of a launcher is."""
    return statistics.median(figures[name]) / statistics.median(figures[TORCH])


def describe_excesses(rows: dict[str, Figures], kinds: Sequence[Kind]) -> Iterator[str]:
    """Yield a sentence for each figure of these launchers that exceeds its limit."""
    for title, figures in rows.items():
        for kind in kinds:
            is_idle_folder = kind.backend == "folder" and title.startswith(IDLE_TITLE)
            limit = IDLE_FOLDER_LIMIT if is_idle_folder else LIMIT
            times = ratio(figures, kind.name)
            if times > limit:
                yield f"{kind.name}: {title}: {times:.2f} times torch's, and the limit is {limit:g}."


def print_table(rows: dict[str, Figures]) -> None:
    """Print each median, its range, and its ratio to torch's."""
    for title, figures in rows.items():
        print(title)
        for name, values in figures.items():
            spread = f"({min(values):.2f} to {max(values):.2f})"
            print(f"  {name:28}{statistics.median(values):7.2f}  {spread:18}{ratio(figures, name):6.2f} times torch's")


def main() -> int:
    """Measure, print a table or JSON, and return the exit status."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--before", type=read_checkout, metavar="CHECKOUT", help="also measure another version")
    parser.add_argument("--only", choices=["start", "restart", "idle"])
    parser.add_argument("--processes", type=int, nargs="+", default=[500, 5000], help="idle ones, during the restarts")
    parser.add_argument("--workers", type=int, nargs="+", default=[1, WORKERS], help="of an idle launcher")
    parser.add_argument("--runs", type=int, default=5)
    parser.add_argument("--seconds", type=float, default=10.0, help="of one run of the idle launchers")
    parser.add_argument("--json", action="store_true", help="print one JSON value instead of a table")
    given = parser.parse_args()
    enter_pid_namespace()
    leave_the_network()  # a TCPStore asks DNS for names, and a lost answer costs 5 s
    rows: dict[str, Figures] = {}
    with RedisServer() as server, tempfile.TemporaryDirectory() as folder:
        stores = {"folder": folder, "redis": server.endpoint}
        ours = [Kind(name=f"rdzv-core, {name}", backend=name, endpoint=at) for name, at in stores.items()]
        kinds = [Kind(name=TORCH, backend="c10d", endpoint="127.0.0.1:0"), *ours]
        for name, at in stores.items() if given.before else ():
            kinds.append(Kind(name=f"the other checkout, {name}", backend=name, endpoint=at, checkout=given.before))
        if given.only in (None, "start"):
            print("the start", file=sys.stderr)
            rows |= measure_starts(kinds, given.runs)
        for count in given.processes if given.only in (None, "restart") else ():
            print(title := f"seconds for a first restart among {count:,} idle processes", file=sys.stderr)
            rows[title] = measure_restarts(kinds, count, given.runs)
        for count in given.workers if given.only in (None, "idle") else ():
            print(title := f"{IDLE_TITLE}, with --nproc-per-node={count}", file=sys.stderr)
            rows[title] = measure_idling(kinds, count, given.runs, given.seconds)
            reap_orphans()
    if given.json:
        print(json.dumps(rows))
    else:
        print_table(rows)

    excesses = list(describe_excesses(rows, ours))
    for excess in excesses:
        print(excess, file=sys.stderr)
    return 1 if excesses else 0


if __name__ == "__main__":
    sys.exit(main())
