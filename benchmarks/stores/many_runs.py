"""What reading costs in a store with many ended runs.

    python -m benchmarks.stores.many_runs

Each ended run is a copy of the history of one real job. The commands run as processes. ``show`` takes turns among the
sizes, and its figure is the median. ``/metrics`` is the slowest answer of a new dashboard until it has read all runs.
"""

from __future__ import annotations

import argparse
import re
import statistics
import subprocess
import sys
import tempfile
import time
from contextlib import ExitStack, closing
from http.client import HTTPConnection
from pathlib import Path

from rdzv_redis import RedisServer

from rdzv_core import RendezvousParameters, get_rendezvous_handler
from rdzv_core.runs import open_run

RDZV = str(Path(sys.executable).with_name("rdzv"))


def make_store(stack: ExitStack, store: str, runs: int) -> str:
    """Return the endpoint of a new store with this many ended runs."""
    if store == "redis":
        endpoint = f"redis://{stack.enter_context(RedisServer()).endpoint}"
    else:
        endpoint = stack.enter_context(tempfile.TemporaryDirectory())
    node = get_rendezvous_handler(RendezvousParameters(store, endpoint, "job-0", 1, 1, "127.0.0.1"))
    node.next_rendezvous()
    node.shutdown()
    with open_run(endpoint, "job-0") as handler:
        entries = handler.backend.history()
    for number in range(1, runs):
        with open_run(endpoint, f"job-{number}") as handler:
            for entry in entries:
                handler.backend.remember(entry, 86400.0)
            handler.backend.after_leaving()
    return endpoint


def time_command(endpoint: str, *words: str) -> float:
    began = time.monotonic()
    subprocess.run([RDZV, *words, f"--endpoint={endpoint}"], check=True, stdout=subprocess.DEVNULL)
    return time.monotonic() - began


def time_metrics(endpoint: str, runs: int) -> tuple[float, float]:
    """Return the seconds of the slowest answer, and until the first complete one."""
    command = [RDZV, "dashboard", "--port=0", f"--endpoint={endpoint}"]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as dashboard, ExitStack() as stack:
        stack.callback(dashboard.kill)
        assert dashboard.stdout is not None
        (address,) = re.findall(r"http://(.*?)/", dashboard.stdout.readline())
        began, slowest = time.monotonic(), 0.0
        while True:
            asked = time.monotonic()
            with closing(HTTPConnection(address)) as connection:
                connection.request("GET", "/metrics")
                text = connection.getresponse().read().decode()
            slowest = max(slowest, time.monotonic() - asked)
            if "\nrdzv_runs_complete 1\n" in text:
                assert text.count("\nrdzv_run_state{") == runs
                return slowest, time.monotonic() - began
            time.sleep(5.0)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--stores", nargs="+", choices=["redis", "folder"], default=["redis", "folder"])
    parser.add_argument("--sizes", nargs="+", type=int, default=[10, 1000, 10_000], help="numbers of runs, 2 or more")
    parser.add_argument("--repeat", type=int, default=11, help="how often show is timed")
    given = parser.parse_args()
    print("| store | ended runs | `show` | `list --all` | `/metrics` | complete after |\n|---|---|---|---|---|---|")
    for store in given.stores:
        with ExitStack() as stack:
            endpoints = [make_store(stack, store, runs) for runs in given.sizes]
            turns = [[time_command(endpoint, "show", "job-1") for endpoint in endpoints] for _ in range(given.repeat)]
            for runs, endpoint, *shows in zip(given.sizes, endpoints, *turns, strict=True):
                times = statistics.median(shows), time_command(endpoint, "list", "--all"), *time_metrics(endpoint, runs)
                print(f"| {store} | {runs:,} | {' | '.join(f'{seconds:.2f} s' for seconds in times)} |", flush=True)


if __name__ == "__main__":
    main()
