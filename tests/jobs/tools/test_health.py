"""rdzv-health under real launchers."""

from __future__ import annotations

import signal
from collections.abc import Iterator
from functools import partial

import pytest
from rdzv_c10d.server import C10dServer
from rdzv_redis import RedisServer

from rdzv_core.command import main
from tests.jobs.launcher import CONF, MakeJob
from tests.jobs.queries import rounds, wait_for_world

pytestmark = [pytest.mark.needs_torch, pytest.mark.slow, pytest.mark.timeout(240)]

NOT_FIT = 69
PAIRS = {"RDZV_HEALTH_PAIR_FACTOR": "1000000", "GLOO_SOCKET_IFNAME": "lo"}
"""A busy machine makes no link look bad."""


@pytest.fixture(params=["redis", pytest.param("rdzv-c10d", marks=pytest.mark.exhaustive)])
def make(request: pytest.FixtureRequest, make_job: MakeJob) -> Iterator[MakeJob]:
    with {"redis": RedisServer, "rdzv-c10d": C10dServer}[request.param]() as server:
        yield partial(
            make_job, backend=request.param, endpoint=server.endpoint, conf={**CONF, "keep_alive_interval": 20}
        )


def test_a_node_that_is_not_fit_exits_and_is_listed_and_the_others_train(make, end, capsys):
    check = {"RDZV_HEALTH_COMMAND": 'echo ib0 is down; [ "$RDZV_TEST_NODE" != bad ]', "RDZV_HEALTH_TIMEOUT": "60"}
    job = make("2", worker="alone", arguments=[f"--until={end}"], environment=check)

    for name in ("bad", "a", "b"):
        job.local_addr = "127.0.0.2" if name == "bad" else "127.0.0.1"
        job.start(name)
    wait_for_world(job, 2, "a", "b")

    assert job.statuses("bad") == {"bad": NOT_FIT}, job.story()
    main(["show", job.run_id, "--backend", job.backend, "--endpoint", job.endpoint])
    assert "command: ib0 is down" in capsys.readouterr().out

    end.touch()
    job.expect_to_end_well("a", "b")


def test_a_spare_is_checked_when_it_gets_a_rank_and_a_signal_ends_the_check(make, end, tmp_path):
    check = {"RDZV_HEALTH_COMMAND": f"! test -e {tmp_path}/broken", "RDZV_HEALTH_TIMEOUT": "60"}
    job = make("1", worker="alone", arguments=[f"--until={end}"], environment=check)
    member = job.start("member", RDZV_HEALTH_RETRY_TIMEOUT="1h")
    wait_for_world(job, 1, "member")
    spare = job.start("spare", RDZV_HEALTH_RETRY_TIMEOUT="0")
    job.wait(lambda: "is a spare" in spare.log(), "a spare")

    (tmp_path / "broken").touch()
    assert main(["restart", job.run_id, "--yes", "--backend", job.backend, "--endpoint", job.endpoint]) == 0
    job.wait(lambda: "Retrying for" in member.log(), "a failed check")
    member.signal(signal.SIGTERM)

    assert job.statuses() == {"member": 1, "spare": NOT_FIT}, job.story()
    assert not spare.lives()


@pytest.mark.before_release
def test_pairs_single_out_the_node_whose_network_is_broken(make, end):
    job = make(
        "2:4", worker="alone", arguments=[f"--until={end}"], environment={**PAIRS, "RDZV_HEALTH_PAIRS": "always"}
    )

    for name in "abc":
        job.start(name)
    job.local_addr = "127.0.0.2"
    job.start("bad", GLOO_SOCKET_IFNAME="missing0")
    wait_for_world(job, 3, *"abc")

    assert job.statuses("bad") == {"bad": NOT_FIT}, job.story()
    for name in "abc":
        assert "A node is left out: the network of 127.0.0.2 is bad" in job.nodes[name].log()
        assert [world for _, world in rounds(job.nodes[name])] == [3], "no worker has started with the bad node"

    end.touch()
    job.expect_to_end_well(*"abc")
    job.nodes.clear()  # torch logs the wait of the two partners, which make_job would take for a flood


def test_pairs_measure_only_after_a_failure_if_asked_so(make):
    environment = {**PAIRS, "RDZV_HEALTH_PAIRS": "after_failure", "RDZV_HEALTH_TIMEOUT": "50"}
    job = make("2", max_restarts=1, arguments=["--steps=10"], environment=environment)
    job.start("a")
    job.start("b", "--fail-at=3")
    job.expect_to_end_well()
    for node in job.nodes.values():
        first, _, second = node.log().partition("Round 2 begins")
        assert ("MB/s" in first, "MB/s" in second) == (False, True), job.story()
