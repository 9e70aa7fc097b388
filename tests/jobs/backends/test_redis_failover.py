"""Real torchrun on a Redis that fails over, is resharded, or gets a new password: no worker restarts."""

from __future__ import annotations

import pytest
from rdzv_redis.keys import RunKeys

from plugins.rdzv_redis.tests.deployments import Cluster, MovingAddress, Sentinels, Single, until
from tests.jobs.launcher import TTL
from tests.jobs.queries import steps_in, wait_for_world

pytestmark = [pytest.mark.needs_torch, pytest.mark.slow, pytest.mark.timeout(300)]

KINDS = [MovingAddress, Sentinels, Cluster]


@pytest.fixture
def make(make_job, end):
    def make(endpoint, *names):
        job = make_job("2", backend="redis", endpoint=endpoint, arguments=[f"--until={end}", "--pace=0.1"])
        for name in names:
            job.start(name)
        return job

    return make


def trains_on(job, servers, end):
    """Both nodes renew their records on the primary, which has the register. The workers are still the first ones."""
    keys, admin = RunKeys(run_id=job.run_id), servers.admin(servers.primary(job.run_id))
    later = 1000 * (admin.time()[0] + 3 * TTL)  # a record that lasts until then was renewed two TTLs from now
    until("both nodes are alive there", lambda: admin.zcount(keys.live, later, "+inf") == 2)
    assert admin.exists(keys.register)
    steps = steps_in(job.nodes["a"], 0)
    job.wait(lambda: steps_in(job.nodes["a"], 0) > steps, "another step")
    end.touch()
    job.expect_to_end_well()
    assert [node.lives() for node in job.nodes.values()] == [1, 1]


@pytest.mark.before_release
@pytest.mark.parametrize("kind", KINDS)
def test_the_primary_is_killed_while_nodes_train(kind, make, end):
    with kind() as servers:
        if kind is MovingAddress:
            servers.stop_replication()  # all writes will be lost
        job = make(servers.url(), "a", "b")
        wait_for_world(job, 2, "a", "b")
        servers.fail_over(job.run_id)
        trains_on(job, servers, end)


@pytest.mark.exhaustive
@pytest.mark.parametrize(("kind", "wait_replicas"), [(MovingAddress, 0), (Sentinels, 0), (Sentinels, 1), (Cluster, 0)])
def test_the_primary_is_killed_while_nodes_join(kind, wait_replicas, make, end):
    with kind() as servers:
        if kind is Cluster:
            servers.where = servers.address(*servers.servers[:2])
        job = make(servers.url(wait_replicas=wait_replicas), "a")
        admin = servers.admin(servers.primary(job.run_id))
        job.wait(lambda: admin.exists(RunKeys(run_id=job.run_id).live), "the first node in the store")
        servers.fail_over(job.run_id, lambda old: (old.kill(), job.start("b")))
        wait_for_world(job, 2, "a", "b")
        trains_on(job, servers, end)


@pytest.mark.exhaustive
@pytest.mark.parametrize("kind", KINDS)
def test_the_primary_is_cut_off_with_its_clients(kind, make, end):
    with kind() as servers:
        job = make(servers.url(), "a", "b")
        wait_for_world(job, 2, "a", "b")
        assert servers.fail_over(job.run_id, servers.cut_off) is not servers.primary(job.run_id)
        trains_on(job, servers, end)


@pytest.mark.exhaustive
@pytest.mark.parametrize("kind", [MovingAddress, Sentinels])
def test_the_primary_falls_silent(kind, make, end):
    with kind() as servers:
        job = make(servers.url(), "a", "b")
        wait_for_world(job, 2, "a", "b")
        servers.fail_over(job.run_id, lambda old: old.pause())
        trains_on(job, servers, end)


@pytest.mark.exhaustive
def test_the_old_primary_takes_writes_until_the_sentinels_demote_it(make, end):
    with Sentinels() as servers:
        job = make(servers.url(), "a", "b")
        wait_for_world(job, 2, "a", "b")
        old = servers.fail_over(job.run_id, lambda old: servers.ask(old, "ACL", "DELUSER", "peer"))
        servers.admit_peers(old)
        servers.tell_sentinels("SENTINEL", "SET", "jobs", "auth-pass", "peer")  # they log in again
        trains_on(job, servers, end)


@pytest.mark.exhaustive
def test_the_slot_of_the_run_is_moved_slowly(make, end):
    with Cluster() as servers:
        job = make(servers.url(), "a", "b")
        wait_for_world(job, 2, "a", "b")
        servers.move(job.run_id, lambda: job.let_pass(TTL / 3))
        trains_on(job, servers, end)


def test_the_password_changes_and_its_file_is_renewed_later(make, end, tmp_path):
    (tmp_path / "password").write_text("PASSWORD\n")
    with Single() as servers:
        job = make(servers.url("trainer", password_file=tmp_path / "password"), "a", "b")
        wait_for_world(job, 2, "a", "b")
        servers.ask(servers.servers[0], "ACL", "SETUSER", "trainer", "resetpass", ">new")
        servers.ask(servers.servers[0], "CLIENT", "KILL", "USER", "trainer")
        job.wait(lambda: all("password is wrong" in node.log() for node in job.nodes.values()), "both refused")
        (tmp_path / "password").write_text("new\n")
        trains_on(job, servers, end)


PROVIDER = """
import redis, secrets

class Tokens(redis.CredentialProvider):
    def get_credentials(self):
        token = "t0ken-" + secrets.token_hex(8)
        with redis.Redis.from_url({url!r}) as issuer:
            issuer.execute_command("ACL", "SETUSER", "trainer", ">" + token)
        return "trainer", token
"""


def test_the_tokens_of_a_credential_provider_expire(make_job, end, tmp_path):
    with Single() as servers:
        (tmp_path / "identity.py").write_text(PROVIDER.format(url=servers.url("root:root")))
        job = make_job("2", backend="redis", endpoint=servers.where, arguments=[f"--until={end}", "--pace=0.1"])
        for name in "ab":
            job.start(name, RDZV_CREDENTIAL_PROVIDER="identity:Tokens", PYTHONPATH=str(tmp_path))
        wait_for_world(job, 2, "a", "b")
        servers.ask(servers.servers[0], "ACL", "SETUSER", "trainer", "resetpass")
        assert servers.ask(servers.servers[0], "CLIENT", "KILL", "USER", "trainer") == 2
        trains_on(job, servers, end)
        assert not any("t0ken" in node.log() for node in job.nodes.values())
