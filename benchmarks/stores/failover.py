"""Whether workers restart when the primary of Redis is killed.

    python -m benchmarks.stores.failover --runs 3 [--json]

Two real launchers with default options meet behind three Sentinels, or on a Cluster of three primaries with replicas.
The primary of the run is killed while both train, or in mid-round: one node waits, and the other starts just then.
"""

from __future__ import annotations

import argparse
import json
import sys
import tempfile
from contextlib import redirect_stdout
from pathlib import Path

from rdzv_redis.keys import RunKeys

from plugins.rdzv_redis.tests.deployments import Cluster, Sentinels
from tests.jobs.fork_server import ForkServer
from tests.jobs.launcher import Job
from tests.jobs.looking import wait_for_world

MOMENTS = ("mid-training", "mid-round")
AFTER_FAILOVER = 20.0
"""Seconds in which a restart would show: more than the default TTL."""


def count_restarts(fork_server: ForkServer, kind: type[Sentinels | Cluster], moment: str) -> int:
    """Run a job to its end, through one failover. Return the sum of the restarts of all workers."""
    with tempfile.TemporaryDirectory() as folder, kind() as servers:
        if kind is Cluster:
            servers.where = servers.address(*servers.servers[:2])  # a node that starts late needs one that lives
        end = Path(folder) / "end"
        with Job(
            folder=Path(folder),
            backend="redis",
            endpoint=servers.url(),
            nnodes="2",
            arguments=[f"--until={end}", "--pace=0.1"],
            conf={},
            max_restarts=3,
            fork_server=fork_server,
        ) as job:
            job.start("a")
            if moment == "mid-round":
                admin = servers.admin(servers.primary(job.run_id))
                job.wait(lambda: admin.exists(RunKeys(run_id=job.run_id).live), "the first node in the store")
                servers.fail_over(job.run_id, lambda old: (old.kill(), job.start("b")))
            else:
                job.start("b")
                wait_for_world(job, 2, "a", "b")
                servers.fail_over(job.run_id)
            wait_for_world(job, 2, "a", "b")
            job.let_pass(AFTER_FAILOVER)
            end.touch()
            job.expect_to_end_well()
            return sum(node.lives() - 1 for node in job.nodes.values())


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--runs", type=int, default=1)
    parser.add_argument("--json", action="store_true")
    given = parser.parse_args()
    results = []
    with ForkServer() as fork_server, redirect_stdout(sys.stderr):  # installing the functions prints
        for kind in (Sentinels, Cluster):
            for moment in MOMENTS:
                restarts = sum(count_restarts(fork_server, kind, moment) for _ in range(given.runs))
                print(f"{kind.__name__}, {moment}: {restarts} restarts", file=sys.stderr, flush=True)
                results.append({"servers": kind.__name__, "moment": moment, "runs": given.runs, "restarts": restarts})
    if given.json:
        print(json.dumps(results))
        return
    print("| servers | the primary is killed in | runs | worker restarts |")
    print("|---|---|---|---|")
    for row in results:
        print(f"| {row['servers']} | {row['moment']} | {row['runs']} | {row['restarts']} |")


if __name__ == "__main__":
    main()
