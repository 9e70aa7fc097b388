"""Random faults on real launchers, one after the other. The simulator's invariants are checked on what nodes report."""

from __future__ import annotations

import os
import random
import shutil
import signal
from collections import Counter
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from functools import partial
from itertools import pairwise
from pathlib import Path

import pytest
from rdzv_etcd import EtcdServer
from rdzv_redis import RedisServer
from rdzv_testing.proxy import FaultProxy

from rdzv_core.kit.servers import ProgramServer, free_port
from rdzv_core.runs import read_events
from tests.jobs import same_model
from tests.jobs.launcher import FEWER_AT_FIRST, TTL, Job, MakeJob, Node, Progress
from tests.jobs.looking import work_in_one_round
from tests.simulator.journal import Journal

pytestmark = [pytest.mark.needs_torch, pytest.mark.chaos]

SEEDS = range(20)
CYCLES = 10
"""Faults per job: 200 on each backend."""

HOOK = Path(__file__).parent / "journal"


@dataclass
class Store:
    """Where the nodes meet, and how to disturb it. A store in a launcher is disturbed with its launcher."""

    backend: str
    endpoint: str
    proxy: FaultProxy | None = None
    server: ProgramServer | None = None


@pytest.fixture(params=["redis", "etcd-v3", "rdzv-c10d", "folder"])
def store(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[Store]:
    if request.param == "folder":
        yield Store(request.param, str(tmp_path / "rdzv"))
        return
    if request.param == "rdzv-c10d":
        yield Store(request.param, f"127.0.0.1:{free_port()}")
        return
    kind = {"redis": RedisServer, "etcd-v3": EtcdServer}[request.param]
    with kind() as server, FaultProxy(server.host, server.port) as proxy:
        yield Store(request.param, proxy.endpoint, proxy, server)


def kill_node(job: Job, node: Node, store: Store, lot: random.Random) -> str:
    """A machine is gone."""
    node.kill()
    return "killed"


def kill_launcher(job: Job, node: Node, store: Store, lot: random.Random) -> str:
    """Its workers live on."""
    node.signal(signal.SIGKILL)
    return "killed without its workers"


def stop_launcher(job: Job, node: Node, store: Store, lot: random.Random) -> str:
    """Somebody, or a scheduler, stops it."""
    node.signal(lot.choice([signal.SIGTERM, signal.SIGINT]))
    return "stopped"


def freeze(job: Job, node: Node, store: Store, lot: random.Random) -> str:
    """It stands still for up to two TTLs, and goes on."""
    seconds = lot.uniform(0.0, 2 * TTL)
    node.signal(signal.SIGSTOP)
    job.let_pass(seconds)
    node.signal(signal.SIGCONT)
    return f"frozen for {seconds:.1f} s"


def cut(job: Job, node: Node, store: Store, lot: random.Random) -> str:
    """Nobody reaches the store for up to two TTLs."""
    seconds = lot.uniform(0.0, 2 * TTL)
    assert store.proxy is not None
    begin, end = lot.choice([(store.proxy.die, store.proxy.revive), (store.proxy.half_open, store.proxy.mend)])
    begin()
    job.let_pass(seconds)
    end()
    return f"all cut off for {seconds:.1f} s"


def restart_store(job: Job, node: Node, store: Store, lot: random.Random) -> str:
    """It is killed, and comes back with what it had on its disk: with Redis, nothing."""
    assert store.server is not None
    store.server.kill()
    job.let_pass(lot.uniform(0.0, TTL))
    store.server.start()
    return "store restarted"


def unmount(job: Job, node: Node, store: Store, lot: random.Random) -> str:
    """The folder is away for up to two TTLs."""
    seconds = lot.uniform(0.0, 2 * TTL)
    aside = Path(store.endpoint).rename(job.folder / "unmounted")
    job.let_pass(seconds)
    aside.rename(store.endpoint)
    return f"folder away for {seconds:.1f} s"


def purge(job: Job, node: Node, store: Store, lot: random.Random) -> str:
    """Somebody deletes all that is in the folder, file by file."""
    for run in Path(store.endpoint).iterdir():
        shutil.rmtree(run, ignore_errors=True)
    return "folder emptied"


Fault = Callable[[Job, Node, Store, random.Random], str]
ON_NODES: tuple[Fault, ...] = (kill_node, kill_launcher, stop_launcher, freeze)
ON_STORES: tuple[Fault, ...] = (cut, restart_store)
ON_FOLDERS: tuple[Fault, ...] = (unmount, purge)


def check_journals(job: Job) -> None:
    """The invariants of the simulator, on the events of all nodes."""
    journal = Journal()
    for node in job.nodes.values():
        path = node.folder / "events.json"
        for event in read_events(path.read_bytes().splitlines() if path.exists() else ()):
            journal.hear(event)
    assert journal.rounds, "no node has reported a round"


@pytest.mark.parametrize("seed", SEEDS)
def test_a_job_survives_faults_that_are_drawn_by_lot(store: Store, make_job: MakeJob, end: Path, seed: int):
    lot = random.Random(seed)
    make = partial(make_job, backend=store.backend, endpoint=store.endpoint)
    path = os.pathsep.join(filter(None, [str(HOOK), os.environ.get("PYTHONPATH")]))
    settings = {"conf": FEWER_AT_FIRST, "max_restarts": 100, "environment": {"PYTHONPATH": path}}
    job = make("2:4", worker=lot.choice(["alone", "all_reduce"]), arguments=[f"--until={end}"], **settings)
    alive = [job.start(f"n{number}") for number in range(3)]
    faults = ON_NODES + (ON_STORES if store.server is not None else ON_FOLDERS if store.backend == "folder" else ())
    said = []
    for _ in range(CYCLES):
        job.wait(lambda: work_in_one_round(alive), f"{len(alive)} nodes at work after {said}")
        job.let_pass(lot.uniform(0.0, 1.0))
        victim, fault = lot.choice(alive), lot.choice(faults)
        said.append(f"{victim.name} {fault(job, victim, store, lot)}")
        if fault in (kill_node, kill_launcher, stop_launcher):
            alive.remove(victim)
        while len(alive) < 3 or (len(alive) < 4 and lot.random() < 0.2):
            alive.append(job.start(f"n{len(job.nodes)}"))
    job.wait(lambda: work_in_one_round(alive), f"{len(alive)} nodes at work after {said}")
    end.touch()
    job.expect_to_end_well(*(node.name for node in alive))
    check_journals(job)


@pytest.mark.parametrize("seed", range(10))
def test_the_model_is_that_of_an_undisturbed_job(store: Store, make_job: MakeJob, seed: int):
    """Workers wait as NCCL's do. Faults come at any moment: at the start, in a restart, in the last save."""
    lot, steps = random.Random(seed), 150
    where = {"backend": store.backend, "endpoint": store.endpoint}
    job = make_job(lot.choice(["2", "1:2"]), workers_per_node=2, conf=FEWER_AT_FIRST, max_restarts=10, **where)
    same_model.train(job, steps, "--save=2", f"--linger={lot.random():.2f}")
    alive, said = [job.start(f"n{number}") for number in range(2)], []
    job.wait(lambda: all(node.lives() for node in alive), "the first workers")
    for _ in range(5):
        job.let_pass(lot.uniform(0.0, 3.0))
        if any(node.process.poll() is not None for node in alive):
            break
        victim, fault = lot.choice(alive), lot.choice([kill_node, preempt, crash_worker, freeze])
        said.append(f"{victim.name} {fault(job, victim, store, lot)}")
        if fault in (kill_node, preempt):
            alive.remove(victim)
            alive.append(job.start(f"n{len(job.nodes)}"))

    def has_succeeded() -> bool:
        return any("(success)" in node.log() for node in job.nodes.values())

    job.wait(has_succeeded, f"the success after {said}")
    # A replacement that comes after the end is the first node of the next job.
    members = [node.name for node in alive if "(success)" in node.log() and "starts again" not in node.log()]
    if members:  # else the node that has closed the run was struck just then
        job.expect_to_end_well(*members)
    job.wait(lambda: same_model.has_undisturbed_model(job, steps), f"the model after {said}")


@pytest.mark.parametrize("seed", range(8))
def test_no_success_unless_the_work_is_done(store: Store, make_job: MakeJob, seed: int):
    """I9: some nodes have finished when a fault strikes. The workers' own files say whether the job has."""
    lot = random.Random(seed)
    conf = {**FEWER_AT_FIRST, "join_timeout": 20, "store_outage_timeout": 15, "leave_notice": lot.choice([0, 3])}
    where = {"backend": store.backend, "endpoint": store.endpoint}
    job = make_job(lot.choice(["1:3", "3"]), worker="obedient", conf=conf, max_restarts=1, **where)
    nodes = [job.start(f"n{number}") for number in range(3)]
    job.wait(lambda: all(last_word(node) == (3, "ready") for node in nodes), "three workers")
    for node in nodes[: lot.randint(1, 2)]:
        (node.folder / "exit").write_text("0")
    job.let_pass(lot.uniform(0.0, 1.5))
    faults = (preempt, kill_node, stop_launcher, freeze, preempt, kill_launcher, *(ON_STORES if store.server else ()))
    faults[seed % len(faults)](job, lot.choice([nodes[-1], lot.choice(nodes)]), store, lot)

    def all_end() -> bool:
        for order in (node.folder / "exit" for node in nodes):
            if not order.exists():
                order.write_text("0")
        return all(node.process.poll() is not None for node in nodes)

    job.wait(all_end, "the end of all launchers")
    finished = Counter((said["master"], said["world"]) for node in nodes for said in finished_lives(node))
    is_done = any(count == world for (_, world), count in finished.items())
    says_success = 0 in job.statuses().values() or any("(success)" in node.log() for node in nodes)
    assert is_done or not says_success, job.story()


def preempt(job: Job, node: Node, store: Store, lot: random.Random) -> str:
    """SIGTERM to all its processes; the workers exit with 0."""
    same_model.preempt(node)
    return "preempted"


def crash_worker(job: Job, node: Node, store: Store, lot: random.Random) -> str:
    """One of its workers is killed."""
    same_model.crash_worker(node)
    return "lost a worker"


def last_word(node: Node) -> tuple[int, str] | None:
    return (node.progress("begun")[-1]["world"], node.progress()[-1]["event"]) if node.lives() else None


def finished_lives(node: Node) -> Iterator[Progress]:
    """How each worker of this node began that has done its work."""
    events = [said for said in node.progress() if said["event"] in ("begun", "exits")]
    return (begun for begun, then in pairwise(events) if then["event"] == "exits")
