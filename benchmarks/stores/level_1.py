"""A backend of two methods under our handler and under torch's: a round, a restart, and the cost of an idle job.

    python -m benchmarks.stores.level_1 [--jobs 64x100 8x50/1000] [--handlers ours torch] [--idle 600] [--json]

A job is NODESxMILLISECONDS for each call, and then perhaps /MILLISECONDS that the store demands between two writes.
The handlers are real, with default options. The store, the connections between launchers and the clock are modelled, so
the load of this machine does not matter, and computing takes no time. Our backend declares its `write_seconds`.
The nodes start within two seconds. In a restart, one worker crashes, and each node takes up to two seconds to stop its
workers. The table has the median and the slowest of five restarts. The idle figures are for each node and minute.
"""

# ruff: noqa: TID251 - one seed decides the whole simulation
from __future__ import annotations

import argparse
import datetime
import json
import logging
import os
import random
import re
import statistics
import subprocess
import sys
import time
from typing import Any

from tests.level_1 import fake_time

JOBS = ("16x2", "64x2", "64x20", "64x100", "256x20", "8x50/1000")
SPREAD = 2.0
RESTARTS = 5
PATIENCE = 600.0
"""Seconds to wait for a round."""


def torchs_job_class() -> type:
    """Return a kind of job whose nodes have torch's handler, without its TCPStore."""
    from torch.distributed.elastic.rendezvous import dynamic_rendezvous as theirs

    from tests.level_1.job import Job
    from tests.level_1.store import ModelBackend

    class SimulatedDatetime(datetime.datetime):
        @classmethod
        def now(cls, tz=None):
            return datetime.datetime.fromtimestamp(time.monotonic(), tz)

    theirs.datetime = SimulatedDatetime
    theirs.construct_and_record_rdzv_event = lambda *_, **__: None
    theirs.RendezvousStoreInfo.build = staticmethod(lambda *_, **__: theirs.RendezvousStoreInfo("127.0.0.1", 1))
    theirs.DynamicRendezvousHandler._get_store = lambda _: None
    os.environ["TORCH_DISABLE_SHARE_RDZV_TCP_STORE"] = "1"

    class TorchsJob(Job):
        def create_handler(self, node):
            self.store.is_throttle_a_lost_race = True  # an error would end torch's node
            backend = ModelBackend(self.store, declares=False)
            sizes = (self.min_nodes, self.max_nodes)
            return theirs.DynamicRendezvousHandler.from_backend("job", None, backend, *sizes, node.address)

    return TorchsJob


def measure(handler: str, words: str, idle_seconds: float) -> dict[str, Any]:
    """Play one job. It changes the clock of this process for good."""
    if handler == "torch":
        import torch.distributed  # noqa: F401 - it needs real threads
    fake_time.install()
    if handler == "torch":
        from torch.distributed.elastic.rendezvous import utils

        utils.Thread = fake_time.Thread

    from tests.level_1.job import Job, await_true
    from tests.level_1.store import Store

    nodes, call, gap = re.fullmatch(r"(\d+)x(\d+)(?:/(\d+))?", words).groups("0")
    nodes = int(nodes)
    store = Store(call_seconds=int(call) / 1000, write_gap=int(gap) / 1000)
    job_class = torchs_job_class() if handler == "torch" else Job
    job = job_class(store, nodes, nodes, declares=True, spread=SPREAD)

    job.start_nodes(nodes)
    row = {"job": words, "handler": handler, "round_s": await_true(job.is_whole, PATIENCE)}
    if row["round_s"] is None:
        return row

    store.counts.clear()
    events_before = len(job.events)
    time.sleep(idle_seconds)
    node_minutes = nodes * idle_seconds / 60
    row["idle_calls"] = store.counts["calls"] / node_minutes
    row["idle_kB"] = store.counts["bytes"] / 1000 / node_minutes
    row["idle_restarts"] = max(node.joins for node in job.nodes) - 1
    row["idle_warnings"] = sum(event.level >= logging.WARNING for _, _, event in job.events[events_before:])

    restarts = [time_restart(job) for _ in range(RESTARTS)]
    if None not in restarts:
        row["restart_s"] = statistics.median(restarts)
        row["slowest_restart_s"] = max(restarts)
    return row


def time_restart(job: Any) -> float | None:
    """Return the seconds from a crash until all nodes are in the next round."""
    from tests.level_1.job import await_true

    time.sleep(random.uniform(20, 40))  # so it comes at any time between two keep-alives
    joins = [node.joins for node in job.nodes]
    random.choice(job.nodes).has_crashed = True
    return await_true(lambda: all(node.joins > old for node, old in zip(job.nodes, joins, strict=True)), PATIENCE)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--jobs", nargs="+", default=JOBS)
    parser.add_argument("--handlers", nargs="+", choices=("ours", "torch"), default=("ours", "torch"))
    parser.add_argument("--idle", type=float, default=600, help="the seconds for which the job trains")
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--json", action="store_true")
    arguments = parser.parse_args()

    if len(arguments.jobs) == len(arguments.handlers) == 1 and arguments.json:
        random.seed(arguments.seed)
        print(json.dumps(measure(arguments.handlers[0], arguments.jobs[0], arguments.idle)), flush=True)
        os._exit(0)  # the handlers would wait for their simulated threads

    columns = ("round_s", "restart_s", "slowest_restart_s", "idle_calls", "idle_kB", "idle_restarts", "idle_warnings")
    if not arguments.json:
        print("| job | handler |", " | ".join(columns), "|\n" + "|---" * (2 + len(columns)) + "|")
    for job in arguments.jobs:
        for handler in arguments.handlers:
            words = [f"--jobs={job}", f"--handlers={handler}", f"--idle={arguments.idle}", f"--seed={arguments.seed}"]
            line = subprocess.check_output([sys.executable, "-m", __spec__.name, "--json", *words], text=True).strip()
            if not arguments.json:
                row = json.loads(line)
                cells = ["none" if row.get(name) is None else f"{round(row[name], 1):g}" for name in columns]
                line = f"| {job} | {handler} | {' | '.join(cells)} |"
            print(line, flush=True)


if __name__ == "__main__":
    main()
