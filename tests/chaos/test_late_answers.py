"""Kills among ten torchrun nodes on an etcd that often answers late. None may stall the job, or cost another node."""

from __future__ import annotations

import os
import random
import time

import pytest
from rdzv_etcd import EtcdServer

from tests.jobs.launcher import Job, Node
from tests.jobs.queries import history, work_in_one_round
from tests.late_answers import LateProxy, random_delays

pytestmark = [pytest.mark.chaos, pytest.mark.needs_torch, pytest.mark.timeout(3600)]

SEED = int(os.environ.get("RDZV_TEST_SEED", "0"))
KILLS = int(os.environ.get("RDZV_TEST_KILLS", "200"))
NODES = 10
LATE_SHARE = 0.25
LONGEST_DELAY = 1.0

STALL_SECONDS = 60.0
"""A stalled job waits until its join times out. A healthy one needs a few seconds, or 20 if it must wait for a TTL."""

LOOK_SECONDS = 0.2
"""Between two looks at the workers. Looking more often would take the launchers' CPU."""


def start_node(job: Job) -> Node:
    """Each node has its own address, and is named after it. So a loss in the history shows which node is meant."""
    high, low = divmod(len(job.nodes), 250)
    job.local_addr = f"127.1.{high}.{low + 1}"
    temporary = job.folder / f"tmp-{job.local_addr}"  # hosts do not see each other's lock files
    temporary.mkdir()
    return job.start(job.local_addr, TMPDIR=str(temporary))


def wait_for_next_round(job: Job, nodes: list[Node]) -> int:
    """Wait until the workers of these nodes make steps together. Return the number of their round."""

    def are_at_work() -> bool:
        time.sleep(LOOK_SECONDS)
        ended = [node.name for node in nodes if node.process.poll() is not None]
        assert not ended, f"{ended} have ended.\n{job.story()}"
        return work_in_one_round(nodes) and all(node.progress()[-1]["event"] == "step" for node in nodes)

    job.wait(are_at_work, "a round of all live nodes", fixed=True)
    return nodes[0].progress("begun")[-1]["round"]


def hosts_called_lost(job: Job, endpoint: str) -> set[str]:
    events = history(endpoint, job.run_id, job.backend)
    return {host for event in events if event["event"] == "members_lost" for host in event["hosts"]}


def test_late_answers_of_etcd_neither_stall_a_job_nor_lose_a_healthy_member(make_job):
    lot = random.Random(SEED)
    delays = random_delays(SEED, share=LATE_SHARE, longest=LONGEST_DELAY)
    with EtcdServer() as server, LateProxy(server.host, server.port, delays) as proxy:
        # The keep-alives have their defaults. The workers use gloo, so they fail as soon as a peer is killed.
        settings = {"conf": {}, "arguments": ["--pace=0.2"], "max_restarts": KILLS, "patience": STALL_SECONDS}
        job = make_job(str(NODES), backend="etcd-v3", endpoint=proxy.endpoint, **settings)
        nodes = [start_node(job) for _ in range(NODES)]
        number = wait_for_next_round(job, nodes)

        killed: set[str] = set()
        called_lost: set[str] = set()
        waits = []
        for _ in range(KILLS):
            victim = nodes.pop(lot.randrange(NODES))
            killed_at = time.monotonic()
            victim.kill()
            killed.add(victim.name)
            nodes.append(start_node(job))

            number += 1
            assert wait_for_next_round(job, nodes) == number, f"a round was given up.\n{job.story()}"
            waits.append(time.monotonic() - killed_at)

            called_lost |= hosts_called_lost(job, server.endpoint)  # the history keeps only its latest entries
            assert called_lost <= killed, job.story()

        job.clean_up()  # before the store goes

    assert called_lost, "the history names no loss at all, so it cannot show a false one"
    waits.sort()
    print(
        f"{KILLS} kills, {len(called_lost)} named as lost. Seconds until the next step: "
        f"{waits[len(waits) // 2]:.1f} in the median, {waits[-1]:.1f} at most."
    )
