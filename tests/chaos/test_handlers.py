"""Overlapping faults on five handlers and a real store. The checker sees only what the handlers return."""

from __future__ import annotations

import os
import random
import time
from collections import Counter
from contextlib import ExitStack

import pytest

from tests.chaos import faults
from tests.chaos.checker import violations
from tests.chaos.cluster import ProgramCluster
from tests.chaos.schedule import BURSTS_FOR_ALL_KINDS, Schedule, during, replace_nodes_calmly, wait_for_store
from tests.chaos.stale_write import deliver_stale_write
from tests.chaos.stores import Redis
from tests.jobs.launcher import FEWER_AT_FIRST, TTL

pytestmark = [pytest.mark.needs_torch, pytest.mark.needs_namespaces, pytest.mark.timeout(600)]

on_each_store = pytest.mark.parametrize("store", ["redis", "sentinel", "etcd", "c10d", "folder"], indirect=True)

FIRST_SEED = int(os.environ.get("RDZV_TEST_SEED", "0"))
SIZES = ("3:4", "1:5", "2:2", "4:4", "2:4")
CONF = {**FEWER_AT_FIRST, "bootstrap_timeout": 4 * TTL}
MAY_TRAIN_TWICE = "so that the job does not train twice"
SENTINELS_DOUBT = "too few Sentinels confirm"


@pytest.fixture
def start(store, make_job):
    """Start a cluster, and wait for its first full round."""
    with ExitStack() as ends:

        def start(nnodes: str, seed: object = 0, bug: str = "", **conf: object) -> ProgramCluster:
            job = make_job(nnodes, backend=store.backend, endpoint="", conf=CONF | conf)
            cluster = ProgramCluster(job, store, random.Random(f"{type(store).__name__} {seed}"), bug)
            ends.enter_context(cluster.noting_stalls())
            cluster.fill()
            cluster.wait_until_whole()
            return cluster

        yield start


def disturb_and_judge(cluster: ProgramCluster, seconds: float) -> None:
    schedule = Schedule(cluster)
    waits = []
    deadline = time.monotonic() + seconds
    while time.monotonic() < deadline or len(waits) < BURSTS_FOR_ALL_KINDS:
        schedule.burst()
        waits.append(cluster.wait_until_whole())
        if len(waits) % 3 == 0:
            replace_nodes_calmly(cluster)
            if isinstance(cluster.store, Redis):
                deliver_stale_write(cluster)
        judge(cluster)

    seen = cluster.observations()
    undisturbed = [
        result for result in seen.results if not seen.is_disturbed({result.place}, result.ended, result.ended)
    ]
    summary = {
        "store": type(cluster.store).__name__,
        "faults": dict(Counter(fault.name.split()[0] for fault in seen.disturbances)),
        "bursts": len(waits),
        "longest recovery": round(max(waits), 1),
        "rounds": len(seen.rounds),
        "results": len(seen.results),
        "results that ended undisturbed": len(undisturbed),
        "two complete rounds at once": len(list(seen.complete_rounds_at_once())),
    }
    print(summary)


def judge(cluster: ProgramCluster) -> None:
    found = violations(cluster.observations())
    assert not found, "\n".join(f"{rule}: {text}" for rule, text in found.items())


def wait_for_rounds(cluster: ProgramCluster, sizes: list[int]) -> None:
    """Wait until rounds with these numbers of nodes have been at work at the same time."""
    for _ in range(2):  # the second time, each node has made a step after all had begun
        now = time.monotonic()
        cluster.job.wait(lambda now=now: cluster.rounds_at_work(now) == sizes, f"rounds of {sizes} nodes")


@pytest.mark.before_release
@on_each_store
def test_the_promises_hold_for_a_minute(start):
    disturb_and_judge(start("3:4", "release"), 60)


@pytest.mark.slow
@pytest.mark.parametrize("store", ["redis"], indirect=True)
def test_a_stale_write_is_refused(start):
    deliver_stale_write(start("3:4"))


@pytest.mark.chaos
@pytest.mark.parametrize("seed", range(FIRST_SEED, FIRST_SEED + len(SIZES)))
@on_each_store
def test_the_promises_hold_for_each_size(start, seed):
    disturb_and_judge(start(SIZES[seed % len(SIZES)], seed, peer_connections=seed % 2 == 0), 120)


@pytest.mark.before_release
class TestTwoRanks0:
    """A limit of "Split brain" in docs/guarantees.md. The checker must accept it."""

    @pytest.mark.parametrize("store", ["etcd"], indirect=True)
    def test_a_member_that_is_cut_off_works_beside_its_replacement(self, start):
        cluster = start("1:1")
        member = max(cluster.observations().results, key=lambda result: result.ended)
        with during(cluster, faults.isolate(cluster, member.place)):
            wait_for_rounds(cluster, [1, 1])
        cluster.wait_until_whole()

        assert any(cluster.observations().complete_rounds_at_once())
        judge(cluster)


@pytest.mark.before_release
class TestSplitStores:
    """The store's first host is cut off with some nodes. Each side has a store then, and enough nodes for a round."""

    @pytest.mark.parametrize(
        ("store", "nnodes", "cut_off", "going_on", "reason"),
        [
            pytest.param("sentinel", "2:5", [0, 2, 3], [1, 4], SENTINELS_DOUBT, id="sentinel"),
            pytest.param("c10d", "2:5", [0, 2], [1, 3, 4], MAY_TRAIN_TWICE, id="c10d, the smaller part has the store"),
            pytest.param("c10d", "1:5", [0, 2, 3], [0, 2, 3], MAY_TRAIN_TWICE, id="c10d, the larger part has it"),
        ],
        indirect=["store"],
    )
    def test_one_side_forms_a_round_and_the_other_says_why_not(self, start, nnodes, cut_off, going_on, reason):
        cluster = start(nnodes)
        waiting = [node for place, node in cluster.nodes.items() if place not in going_on]

        def has_new_round() -> bool:
            results = cluster.observations().results
            members = {result.place for result in results if result.began > began and result.size == len(going_on)}
            return members == set(going_on)

        began = time.monotonic()
        with during(cluster, faults.separate(cluster.store, cut_off, server=0)):
            cluster.job.wait(has_new_round, "a round of one side")
            cluster.job.wait(lambda: any(reason in node.log() for node in waiting), "the other side's reason")
            wait_for_rounds(cluster, [len(going_on)])
        wait_for_store(cluster, faults_since=began)
        cluster.wait_until_whole()

        assert not any(cluster.observations().complete_rounds_at_once())
        judge(cluster)

    @pytest.mark.parametrize("store", ["c10d"], indirect=True)
    def test_the_host_goes_on_alone_if_the_others_leave_while_a_listed_host_is_silent(self, start):
        cluster = start("1:5")
        with ExitStack() as repairs:
            repairs.enter_context(during(cluster, faults.isolate(cluster, 1)))
            for place in (2, 3, 4):
                repairs.enter_context(during(cluster, faults.stop_launcher(cluster, place)))

            host = cluster.nodes[0]
            cluster.job.wait(lambda: host.progress()[-1]["result"]["size"] == 1, "a round of the host alone")
        judge(cluster)


@pytest.mark.before_release
class TestPlantedBugs:
    @pytest.mark.parametrize("store", ["redis"], indirect=True)
    def test_a_double_rank(self, start):
        cluster = start("3:4", bug="double rank")
        with pytest.raises(AssertionError, match="ranks: "):
            disturb_and_judge(cluster, 60)

    @pytest.mark.parametrize("store", ["c10d"], indirect=True)
    def test_a_split_although_the_minimum_is_above_half_of_all_nodes(self, start):
        cluster = start("3:5", bug="ignores the minimum")
        with during(cluster, faults.separate(cluster.store, [0, 2], server=0)):
            cluster.job.wait(lambda: any(cluster.observations().complete_rounds_at_once()), "two complete rounds")
        with pytest.raises(AssertionError, match="split: "):
            judge(cluster)

    @pytest.mark.parametrize("store", ["redis"], indirect=True)
    def test_a_round_that_does_not_wait_for_the_old_workers(self, start):
        cluster = start("2:2", bug="stops slowly", leave_timeout=0.01)

        def has_alarm() -> bool:
            replace_nodes_calmly(cluster)
            return "overlap" in violations(cluster.observations())

        cluster.job.wait(has_alarm, "the checker's alarm")

    @pytest.mark.parametrize("store", ["folder"], indirect=True)
    def test_a_node_that_stays_in_its_old_round(self, start):
        cluster = start("1:1", bug="ignores restarts")
        (member,) = cluster.observations().results
        with during(cluster, faults.isolate(cluster, member.place)):
            wait_for_rounds(cluster, [1, 1])
        cluster.job.wait(lambda: "overlap" in violations(cluster.observations()), "the checker's alarm")

        cluster.job.patience = TTL
        with pytest.raises(AssertionError, match="progress: "):
            cluster.wait_until_whole()

    @pytest.mark.parametrize("store", ["redis"], indirect=True)
    def test_a_node_that_gives_up(self, start):
        cluster = start("5:5", store_outage_timeout=2 * TTL)
        with during(cluster, faults.isolate(cluster, 0)):
            cluster.job.statuses(cluster.nodes[0].name)
        with pytest.raises(AssertionError, match="survival: "):
            cluster.wait_until_whole()
