"""Real launchers of an earlier release and of today use one store."""

from __future__ import annotations

import functools
import os
import signal
import sys
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from pathlib import Path
from unittest import mock

import pytest
import redis

from rdzv_core.discovery import SERVERS, Discovery
from rdzv_core.kit.servers import free_port
from rdzv_core.runs import open_run
from tests.compat.releases import LATEST, MARKS, MINOR_1, RELEASES, run
from tests.torchrun.fork_server import ForkServer
from tests.torchrun.launcher import FEWER_AT_FIRST, Job, Node
from tests.torchrun.looking import leader, rounds, wait_for_world, work_in_one_round

pytestmark = MARKS

TODAY = "today"
STORES = {"redis": "redis", "etcd": "etcd-v3", "c10d": "rdzv-c10d"}
"""The backend for each server."""


def exhaustive(*values: object) -> object:
    return pytest.param(*values, marks=pytest.mark.exhaustive)


@pytest.fixture(scope="module")
def start(release) -> Iterator[Callable[..., Node]]:
    """Start a node of a release."""

    @functools.cache
    def fork_server(commit: str) -> ForkServer:
        server = stack.enter_context(ForkServer())
        with mock.patch.object(sys, "executable", sys.executable if commit == TODAY else str(release(commit).python)):
            server.warm_up()
        return server

    def start(job: Job, commit: str, **environment: str) -> Node:
        job.fork_server = fork_server(commit)
        return job.start(f"{commit}-{len(job.nodes)}", **environment)

    with ExitStack() as stack:
        yield start


@pytest.fixture
def job(store, tmp_path) -> Iterator[Job]:
    """A job of one or two nodes that works until the file ``end`` exists."""
    conf = {**FEWER_AT_FIRST, "last_call_timeout": 0.2}
    with ExitStack() as stack:
        if store == "c10d in a launcher":
            backend, endpoint = "rdzv-c10d", f"127.0.0.1:{free_port()}"
        elif store == "c10d in a file":
            backend, endpoint, conf["store_type"] = "rdzv-c10d", str(tmp_path / "store"), "file"
        else:
            backend, endpoint = STORES[store], stack.enter_context(Discovery().load(SERVERS, store)()).endpoint
        job = Job(folder=tmp_path, backend=backend, endpoint=endpoint, nnodes="1:2", conf=conf, max_restarts=20)
        job.arguments = [f"--until={tmp_path / 'end'}"]
        yield stack.enter_context(job)


def train_together(job: Job, *nodes: Node) -> None:
    job.wait(lambda: work_in_one_round(nodes), f"one round of {[node.name for node in nodes]}")
    wait_for_world(job, len(nodes), *(node.name for node in nodes))


def end_well(job: Job, *nodes: Node) -> None:
    (job.folder / "end").touch()
    job.expect_to_end_well(*(node.name for node in nodes))


@pytest.mark.parametrize("store", STORES)
@pytest.mark.parametrize(("first", "signed"), [(0, False), (1, True), exhaustive(0, True), exhaustive(1, False)])
@pytest.mark.parametrize("old", [LATEST, exhaustive(MINOR_1)])
def test_nodes_are_upgraded_one_after_the_other_and_rolled_back(start, job, old, first, signed):
    """The node that stays leads, so each release leads the other. ``first`` is the rank that is replaced first."""
    job.conf = {**job.conf, "placement": "hint", "keep_alive_interval": 5}
    job.environment = {"RDZV_RUN_KEY": os.urandom(16).hex()} if signed else {}
    nodes = [start(job, old, RDZV_RANK_HINT=str(rank)) for rank in (0, 1)]
    train_together(job, *nodes)

    for commit, rank in ((TODAY, first), (TODAY, 1 - first), (old, first)):
        staying = nodes[1 - rank]
        nodes[rank].signal(signal.SIGTERM)
        job.statuses(nodes[rank].name)
        train_together(job, staying)
        nodes[rank] = start(job, commit, RDZV_RANK_HINT=str(rank))
        train_together(job, *nodes)
        assert leader(job) is staying, job.story()
        assert [rounds(node)[-1] for node in nodes] == [(0, 2), (1, 2)]

    end_well(job, *nodes)


@pytest.mark.parametrize("store", ["c10d in a launcher", exhaustive("redis"), exhaustive("etcd")])
@pytest.mark.parametrize(("stays", "dies"), [(LATEST, TODAY), (TODAY, LATEST)])
def test_a_killed_node_of_the_other_release_is_noticed_without_a_ttl(start, job, stays, dies):
    job.worker, job.conf = "alone", {**job.conf, "keep_alive_interval": 100}
    survivor = start(job, stays)
    train_together(job, survivor)
    victim = start(job, dies)
    train_together(job, survivor, victim)
    victim.kill()
    train_together(job, survivor)
    end_well(job, survivor)


@pytest.mark.parametrize("store", ["c10d in a file"])
def test_both_releases_read_what_the_other_writes_to_a_level_1_register(start, job):
    nodes = start(job, LATEST), start(job, TODAY)
    train_together(job, *nodes)
    end_well(job, *nodes)


@pytest.mark.parametrize("store", ["c10d", "c10d in a file", exhaustive("redis"), exhaustive("etcd")])
@pytest.mark.parametrize("commit", RELEASES)
def test_a_job_starts_again_on_what_killed_nodes_of_a_release_left(start, job, commit):
    job.worker = "alone"
    old = start(job, commit)
    train_together(job, old)
    old.kill()
    new = start(job, TODAY)
    train_together(job, new)
    end_well(job, new)


@pytest.mark.parametrize("store", ["redis", exhaustive("etcd"), exhaustive("c10d")])
@pytest.mark.parametrize(("node_of", "command_of"), [(LATEST, TODAY), (TODAY, LATEST)])
def test_the_command_shows_and_restarts_a_run_of_the_other_release(start, release, job, node_of, command_of):
    job.worker, job.conf = "alone", {**job.conf, "keep_alive_interval": 100}
    node = start(job, node_of)
    train_together(job, node)
    python = sys.executable if command_of == TODAY else release(command_of).python

    def rdzv(*words: str) -> str:
        where = (job.run_id, f"--backend={job.backend}", f"--endpoint={job.endpoint}")
        return run(Path(python).with_name("rdzv"), *words, *where, cwd=job.folder)

    assert str(node.process.pid) in rdzv("show")
    with open_run(job.endpoint, job.run_id, job.backend) as handler:
        job.wait(lambda: b"round_decided" in b"".join(handler.backend.history()), "the round in the history")
    assert "round_decided" in rdzv("history", "--json")
    rdzv("restart", "--yes")
    job.wait(lambda: node.lives() > 1, "a restart")
    end_well(job, node)


@pytest.mark.parametrize("store", ["redis"])
@pytest.mark.parametrize("commit", [LATEST, exhaustive(MINOR_1)])
def test_nodes_meet_on_the_functions_that_a_release_has_installed(start, release, job, commit):
    run(release(commit).python, "-m", "rdzv_redis.functions", job.endpoint, cwd=job.folder)
    with redis.Redis.from_url(f"redis://{job.endpoint}") as admin:
        admin.execute_command("ACL", "SETUSER", "default", "-eval", "-evalsha")
    job.conf = {**job.conf, "keep_alive_interval": 100}
    nodes = start(job, TODAY), start(job, TODAY)
    train_together(job, *nodes)
    end_well(job, *nodes)
