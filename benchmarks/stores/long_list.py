"""The CPU time of ``rdzv list --all`` in a store with many ended runs, beside that of another release.

    python -m benchmarks.stores.long_list --against OTHER_VENV/bin/rdzv

Each run has had one round, and has succeeded. The two commands take turns on the same store, and must print the same
list. Each figure is the median CPU time of the command's process, with its start, and without the server's time.
"""

from __future__ import annotations

import argparse
import json
import resource
import statistics
import subprocess
import sys
import tempfile
from contextlib import ExitStack
from pathlib import Path

from rdzv_etcd import EtcdServer
from rdzv_redis import RedisServer

from rdzv_core.events import Event, RoundCompleted, RoundDecided, RunClosed
from rdzv_core.runs import open_run

RDZV = str(Path(sys.executable).with_name("rdzv"))
STORES = ["redis", "etcd", "folder"]
KEEP_SECONDS = 86400.0


def start_store(stack: ExitStack, store: str) -> str:
    """Return the endpoint of a new store."""
    if store == "folder":
        return stack.enter_context(tempfile.TemporaryDirectory())
    server = stack.enter_context(RedisServer() if store == "redis" else EtcdServer())
    return f"{store}://{server.endpoint}"


def history_of(run: str, store: str) -> list[Event]:
    began = {"run_id": run, "node_id": "n0", "backend": store, "at": "2026-01-02 03:00:00.000 UTC"}
    ended = {**began, "at": "2026-01-02 04:00:00.000 UTC"}
    return [
        RoundDecided(**began, round=1, round_id="r", world=1, reason="", joined=("gpu-0",), joined_ids=("n0",)),
        RoundCompleted(**began, round=1, round_id="r", rank=0, world=1, waited=0.1),
        RunClosed(**ended, by="n0", outcome="success", reason="1 of 1 members of round 1 have finished"),
    ]


def add_run(endpoint: str, run: str, store: str) -> None:
    with open_run(endpoint, run) as handler:
        for event in history_of(run, store):
            handler.backend.remember(json.dumps(event.to_dict()).encode(), KEEP_SECONDS)
        handler.backend.after_leaving()


def cpu_seconds_of_children() -> float:
    usage = resource.getrusage(resource.RUSAGE_CHILDREN)
    return usage.ru_utime + usage.ru_stime


def list_runs(command: str, endpoint: str) -> tuple[float, str]:
    """Return the CPU seconds of one list, and its text."""
    before = cpu_seconds_of_children()
    text = subprocess.check_output([command, "list", "--all", f"--endpoint={endpoint}"], text=True)
    return cpu_seconds_of_children() - before, text


def compare(endpoint: str, other_command: str, run_count: int, repeat: int) -> tuple[float, float]:
    """Return the median CPU seconds of the other command, and of ours."""
    other_times = []
    own_times = []
    for _ in range(repeat):
        other_seconds, other_text = list_runs(other_command, endpoint)
        own_seconds, own_text = list_runs(RDZV, endpoint)
        assert own_text == other_text
        assert own_text.count("succeeded") == run_count
        other_times.append(other_seconds)
        own_times.append(own_seconds)
    return statistics.median(other_times), statistics.median(own_times)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--against", default=RDZV, help="the command rdzv of another installation; by default our own")
    parser.add_argument("--stores", nargs="+", choices=STORES, default=STORES)
    parser.add_argument("--runs", type=int, default=1000)
    parser.add_argument("--repeat", type=int, default=3)
    given = parser.parse_args()

    print("| store | other release | this release | ratio |\n|---|---|---|---|")
    for store in given.stores:
        with ExitStack() as stack:
            endpoint = start_store(stack, store)
            for number in range(given.runs):
                add_run(endpoint, f"job-{number}", store)
            other, own = compare(endpoint, given.against, given.runs, given.repeat)
        print(f"| {store} | {other:.2f} s | {own:.2f} s | {other / own:.1f} |", flush=True)


if __name__ == "__main__":
    main()
