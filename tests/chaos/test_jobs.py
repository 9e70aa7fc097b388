"""The same stores and faults with torchrun: for what only a launcher and its workers can show."""

from __future__ import annotations

import random
from collections import Counter
from collections.abc import Iterator
from functools import partial
from itertools import pairwise
from pathlib import Path

import pytest

from rdzv_core.runs import read_events
from tests.chaos import faults
from tests.chaos.checker import RECOVERY
from tests.chaos.cluster import Cluster
from tests.chaos.schedule import Schedule, during
from tests.chaos.stores import STORES, Store
from tests.jobs import same_model
from tests.jobs.launcher import FEWER_AT_FIRST, TTL, WORKERS, Job, MakeJob, Node, Progress, python_path
from tests.simulator.journal import Journal

pytestmark = [pytest.mark.needs_torch, pytest.mark.needs_namespaces, pytest.mark.chaos]

FAULTS_PER_JOB = 20
HOOK = WORKERS.with_name("journal")
INSTANT = (faults.kill_node, faults.kill_launcher, faults.stop_launcher, faults.preempt, faults.crash_worker)


@pytest.fixture
def make(store: Store, make_job: MakeJob) -> MakeJob:
    return partial(make_job, backend=store.backend, endpoint="")  # each node gets its own endpoint


def strike(cluster: Cluster, fault: faults.Fault, place: int) -> None:
    """One fault alone. A node that it ends is not replaced."""
    with during(cluster, fault(cluster, place)):
        if fault not in INSTANT:
            cluster.job.let_pass(cluster.lot.uniform(0.0, 2 * TTL))


def check_journals(job: Job) -> None:
    """The invariants of the simulator, on the events of all nodes."""
    journal = Journal()
    for node in job.nodes.values():
        path = node.folder / "events.json"
        for event in read_events(path.read_bytes().splitlines() if path.exists() else ()):
            journal.hear(event)
    assert journal.rounds, "no node has reported a round"


@pytest.mark.parametrize("seed", range(10))
@pytest.mark.parametrize("store", STORES, indirect=True)
def test_a_job_survives_overlapping_faults(store: Store, make: MakeJob, end: Path, seed: int):
    lot = random.Random(seed)
    job = make(
        "2:4",
        worker=lot.choice(["alone", "all_reduce"]),
        arguments=[f"--until={end}"],
        conf={**FEWER_AT_FIRST, "bootstrap_timeout": 4 * TTL},
        max_restarts=100,
        environment={"PYTHONPATH": python_path(HOOK)},
    )
    cluster = Cluster(job, store, lot, size=lot.choice([3, 4]))
    cluster.fill()
    cluster.wait_until_whole()

    schedule = Schedule(cluster)
    while len(cluster.disturbances) < FAULTS_PER_JOB:
        schedule.burst()
        cluster.wait_until_whole()

    # A node may not know yet that it was replaced. If the job ended now, that node would rightly fail.
    job.let_pass(RECOVERY)
    cluster.wait_until_whole()
    end.touch()
    job.expect_to_end_well(*(node.name for node in cluster.nodes.values()))
    check_journals(job)


@pytest.mark.parametrize("seed", range(10))
@pytest.mark.parametrize("store", [name for name in STORES if name != "c10d"], indirect=True)
def test_the_model_is_that_of_an_undisturbed_job(store: Store, make: MakeJob, seed: int):
    """Workers wait as NCCL's do. Faults come at any moment: at the start, in a restart, in the last save."""
    lot = random.Random(seed)
    steps = 150
    job = make(lot.choice(["2", "1:2"]), workers_per_node=2, conf=FEWER_AT_FIRST, max_restarts=10)
    same_model.train(job, steps, "--save=2", f"--linger={lot.random():.2f}")
    store.network.put_nodes_on_one_host()  # these workers connect through loopback
    cluster = Cluster(job, store, lot, size=2)
    cluster.fill()
    alive = cluster.nodes.values()
    job.wait(lambda: all(node.lives() for node in alive), "the first workers")

    for _ in range(5):
        job.let_pass(lot.uniform(0.0, 3.0))
        if any(node.process.poll() is not None for node in alive):
            break
        place = lot.choice(cluster.places)
        strike(cluster, lot.choice([faults.kill_node, faults.preempt, faults.crash_worker, faults.freeze]), place)
        cluster.fill()

    job.wait(lambda: any(map(logs_success, job.nodes.values())), "the success")
    # A replacement that comes after the end is the first node of the next job.
    members = [node.name for node in alive if logs_success(node) and "starts again" not in node.log()]
    if members:  # else the node that has closed the run was struck just then
        job.expect_to_end_well(*members)
    job.wait(lambda: same_model.has_undisturbed_model(job, steps), "the model")


@pytest.mark.parametrize("seed", range(8))
@pytest.mark.parametrize("store", STORES, indirect=True)
def test_no_success_unless_the_work_is_done(store: Store, make: MakeJob, seed: int):
    """I9: some nodes have finished when a fault strikes. The workers' own files say whether the job has."""
    lot = random.Random(seed)
    conf = {**FEWER_AT_FIRST, "join_timeout": 20, "store_outage_timeout": 15, "leave_notice": lot.choice([0, 3])}
    job = make(lot.choice(["1:3", "3"]), worker="obedient", conf=conf, max_restarts=1)
    cluster = Cluster(job, store, lot, size=3)
    cluster.fill()
    nodes = list(cluster.nodes.values())
    job.wait(lambda: all(last_word(node) == (3, "ready") for node in nodes), "three workers")
    for node in nodes[: lot.randint(1, 2)]:
        (node.folder / "exit").write_text("0")
    job.let_pass(lot.uniform(0.0, 1.5))

    kinds = [
        faults.preempt,
        faults.kill_node,
        faults.stop_launcher,
        faults.freeze,
        faults.preempt,
        faults.kill_launcher,
    ]
    if store.servers:
        kinds += [faults.cut_off_all, faults.empty_redis if store.backend == "redis" else faults.restart_servers]
    still_at_work = cluster.places[-1]
    strike(cluster, kinds[seed % len(kinds)], lot.choice([still_at_work, lot.choice(cluster.places)]))

    def all_end() -> bool:
        for order in (node.folder / "exit" for node in nodes):
            if not order.exists():
                order.write_text("0")
        return all(node.process.poll() is not None for node in nodes)

    job.wait(all_end, "the end of all launchers")
    finished = Counter((said["master"], said["world"]) for node in nodes for said in finished_lives(node))
    is_done = any(count == world for (_, world), count in finished.items())
    says_success = 0 in job.statuses().values() or any(map(logs_success, nodes))
    assert is_done or not says_success, job.story()


def logs_success(node: Node) -> bool:
    """A member's last line says so. Another node quotes the job's end."""
    return "Succeeded after" in node.log() or "(success)" in node.log()


def last_word(node: Node) -> tuple[int, str] | None:
    return (node.progress("begun")[-1]["world"], node.progress()[-1]["event"]) if node.lives() else None


def finished_lives(node: Node) -> Iterator[Progress]:
    """How each worker of this node began that has done its work."""
    events = [said for said in node.progress() if said["event"] in ("begun", "exits")]
    return (begun for begun, then in pairwise(events) if then["event"] == "exits")
