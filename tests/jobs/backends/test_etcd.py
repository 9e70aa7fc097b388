"""Real torchrun over a real etcd, by its v3 API: what happens to a job when its nodes or its store fail.

Besides the stories of any store (``test_any_store.py``) those of a cluster of three, and one by the v2 API.
"""

from __future__ import annotations

import signal
from collections.abc import Iterator
from functools import partial

import pytest
from rdzv_etcd import EtcdServer
from rdzv_testing.proxy import FaultProxy

from tests.jobs.etcd_cluster import Cluster
from tests.jobs.launcher import CONF, FEWER_AT_FIRST, TTL, MakeJob
from tests.jobs.queries import rounds, wait_for_world
from tests.jobs.scenarios import three_at_work

pytestmark = [pytest.mark.needs_torch, pytest.mark.slow, pytest.mark.timeout(240)]


@pytest.fixture
def server() -> Iterator[EtcdServer]:
    with EtcdServer() as server:
        yield server


@pytest.fixture
def etcd_job(make_job: MakeJob, server: EtcdServer) -> MakeJob:
    return partial(make_job, backend="etcd-v3", endpoint=server.endpoint)


def test_a_paused_node_is_missed_comes_back_learns_it_and_joins_anew(etcd_job, end):
    job = etcd_job("1:2", worker="alone", max_restarts=1, arguments=[f"--until={end}"])
    job.start("stays")
    job.start("sleeps")
    wait_for_world(job, 2, "stays", "sleeps")

    job.nodes["sleeps"].signal(signal.SIGSTOP)
    wait_for_world(job, 1, "stays")
    job.nodes["sleeps"].signal(signal.SIGCONT)
    wait_for_world(job, 2, "stays", "sleeps")

    end.touch()
    job.expect_to_end_well()
    assert [world for _, world in rounds(job.nodes["stays"])] == [2, 1, 2]
    assert [world for _, world in rounds(job.nodes["sleeps"])] == [2, 2]


# --- a cluster of three ------------------------------------------------------------------------------------------


@pytest.mark.before_release
def test_training_goes_on_over_the_death_of_etcds_leader_and_a_lost_quorum(etcd_job, end):
    """No worker is restarted, nobody is taken for dead, and afterwards a late joiner is taken in, once."""
    with Cluster() as cluster:
        job = etcd_job(
            "2:3",
            worker="alone",
            endpoint=cluster.endpoint,
            conf=FEWER_AT_FIRST,
            arguments=[f"--until={end}"],
        )
        for name in "ab":
            job.start(name)
        wait_for_world(job, 2, "a", "b")

        cluster.kill_leader()
        job.let_pass(2 * TTL)
        assert [len(rounds(node)) for node in job.nodes.values()] == [1, 1], job.story()

        survivor = cluster.leader()
        survivor.kill()  # one of three is left, which can decide nothing
        job.wait(lambda: all("cannot reach" in n.log() for n in job.nodes.values()), "an outage that all noticed")
        job.let_pass(2 * TTL)
        for member in cluster.members:
            if member.pid is None:
                member.launch()
        cluster.leader()
        job.start("c")
        wait_for_world(job, 3, *"abc")

        end.touch()
        job.expect_to_end_well()
        assert [len(rounds(job.nodes[name])) for name in "abc"] == [2, 2, 1], job.story()


@pytest.mark.before_release
def test_training_goes_on_through_a_leader_move_and_a_new_password(etcd_job, end, tmp_path):
    file = tmp_path / "password"
    file.write_text("first\n")
    login = {"RDZV_ETCD_USERNAME": "trainer", "RDZV_PASSWORD_FILE": str(file)}
    with Cluster() as cluster:
        cluster.protect("trainer", "first")
        job = etcd_job("2", endpoint=cluster.endpoint, arguments=[f"--until={end}"])
        for name in "ab":
            job.start(name, **login)
        wait_for_world(job, 2, "a", "b")

        cluster.move_leader()
        job.let_pass(TTL)
        file.write_text("second\n")
        cluster.etcdctl("user", "passwd", "trainer", "--interactive=false", typed="second\n")
        job.let_pass(2 * TTL)
        records = ("get", "--prefix", "--keys-only", f"rdzv/{job.run_id}/node/")
        job.wait(lambda: len(cluster.etcdctl(*records).split()) == 2, "two live records")

        end.touch()
        job.expect_to_end_well()
        assert [len(rounds(node)) for node in job.nodes.values()] == [1, 1], job.story()


# --- the v2 API --------------------------------------------------------------------------------------------------


def test_a_killed_launcher_is_missed_by_the_v2_api_too(etcd_job, end):
    job = three_at_work(etcd_job, worker="alone", backend="rdzv-etcd-v2", arguments=[f"--until={end}"])
    job.nodes["b"].signal(signal.SIGKILL)
    wait_for_world(job, 2, "a", "c")

    end.touch()
    job.expect_to_end_well("a", "c")


@pytest.mark.before_release
def test_a_leader_whose_requests_get_no_answers_loses_its_lease(etcd_job, server, end):
    """etcd renews a lease at a request that needs no answer before it."""
    conf = {**CONF, **FEWER_AT_FIRST, "peer_connections": False, "last_call_timeout": 0.2, "read_timeout": 0.5}
    job = etcd_job("1:2", worker="alone", arguments=[f"--until={end}"], conf=conf)

    with FaultProxy(server.host, server.port) as way:
        job.endpoint = way.endpoint
        job.start("leader")
        wait_for_world(job, 1, "leader")
        job.endpoint = server.endpoint
        job.start("other")
        wait_for_world(job, 2, "leader", "other")

        way.drop_replies = True
        wait_for_world(job, 1, "other")
