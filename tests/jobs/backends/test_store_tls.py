"""Real launchers whose TCPStores use TLS. Run them with ``make test-torch VERSION=2.16.0``."""

from __future__ import annotations

import os
import sysconfig
from datetime import timedelta
from pathlib import Path

import pytest
from rdzv_redis import RedisServer

from rdzv_core.kit.servers import free_port
from rdzv_core.kit.store_tls import torch_has_tls
from tests.jobs.launcher import CONF, Job
from tests.jobs.queries import wait_for_world

pytestmark = [
    pytest.mark.needs_torch,
    pytest.mark.exhaustive,
    pytest.mark.timeout(240),
    pytest.mark.skipif(not torch_has_tls(), reason="needs torch 2.16"),
]

KEY = {"RDZV_RUN_KEY": "0123456789abcdef" * 4}
BY_HAND = {"TORCH_TCPSTORE_TLS_PSK": "k" * 32}
OLD_TORCH = {"PYTHONPATH": ""}
"""The torch that is installed in this environment."""
HAS_OLD_TORCH = os.getenv("PYTHONPATH") and Path(sysconfig.get_path("purelib"), "torch").is_dir()


@pytest.fixture
def job(backend: str, make_job):
    """Two nodes; the first is rank 0, and hosts the store of rdzv-c10d."""
    with RedisServer() as server:
        endpoint = server.endpoint if backend == "redis" else f"127.0.0.1:{free_port()}"
        conf = {**CONF, "keep_alive_interval": 5, "placement": "hint"}
        yield make_job("2", backend=backend, endpoint=endpoint, conf=conf, arguments=["--steps=2"])


def start(job: Job, *environments: dict[str, str]) -> None:
    fork_server = job.fork_server
    for name, environment in zip("ab", environments, strict=True):
        if "PYTHONPATH" in environment and not HAS_OLD_TORCH:
            pytest.skip("needs an older torch, too")
        job.fork_server = None if "PYTHONPATH" in environment else fork_server
        job.start(name, **environment, RDZV_RANK_HINT=str(len(job.nodes)))
        job.wait(lambda: "waits for 1 more" in job.nodes["a"].log(), "the first node")


def expect_refusal(address: str) -> None:
    from torch.distributed import TCPStore

    host, port = address.split(":")
    for tls in ({}, {"tls_psk": KEY["RDZV_RUN_KEY"]}):
        with pytest.raises(RuntimeError, match=r"requires TLS|illegal parameter|decrypt error"):
            TCPStore(host, int(port), timeout=timedelta(seconds=30), **tls)


@pytest.mark.parametrize("own_store", ["0", "1"])
def test_workers_train_in_each_round_and_strangers_are_refused(job_over_any_store, end, own_store):
    environment = {**KEY, "TORCH_DISABLE_SHARE_RDZV_TCP_STORE": own_store}
    conf = {**CONF, "keep_alive_interval": 5, "last_call_timeout": 1}
    job = job_over_any_store("1:2", conf=conf, max_restarts=3, environment=environment, arguments=[f"--until={end}"])

    for world, name in enumerate("ab", start=1):
        node = job.start(name)
        wait_for_world(job, world, *job.nodes)
        expect_refusal(node.progress("begun")[-1]["master"])
    if job.backend == "rdzv-c10d":
        expect_refusal(job.endpoint)

    end.touch()
    job.expect_to_end_well()
    assert not any("rdzv-derived" in node.log() or "no TLS" in node.log() for node in job.nodes.values())


@pytest.mark.parametrize("backend", ["redis", "rdzv-c10d"])
@pytest.mark.parametrize(
    ("first", "second", "said"),
    [
        (BY_HAND, {}, "the store uses TLS, but the node has no key"),
        ({}, BY_HAND, "the node uses TLS (TORCH_TCPSTORE_TLS_PSK), but the store does not"),
        (OLD_TORCH, BY_HAND, "the node uses TLS (TORCH_TCPSTORE_TLS_PSK), but the store does not"),
        (BY_HAND, {"TORCH_TCPSTORE_TLS_PSK": "x" * 32}, "does not accept the node's key"),
        (BY_HAND, BY_HAND | OLD_TORCH, "TLS needs 2.16"),
    ],
)
def test_a_node_whose_tls_differs_says_how_and_ends(job, first, second, said):
    start(job, first, second)
    assert job.statuses("b") == {"b": 1}
    assert said in job.nodes["b"].log()


@pytest.mark.parametrize("backend", ["redis", "rdzv-c10d"])
def test_with_an_older_torch_on_one_node_each_warns_and_goes_on(job):
    job.worker = "alone"
    start(job, KEY | OLD_TORCH, KEY)
    job.expect_to_end_well()
    assert job.nodes["a"].log().count("TLS needs 2.16") == 1
    assert job.nodes["b"].log().count("another node has a torch before 2.16") == 1


@pytest.mark.parametrize("backend", ["redis", "rdzv-c10d"])
@pytest.mark.parametrize("setting", [BY_HAND, {"TORCH_TCPSTORE_TLS_REQUIRE": "1"}])
def test_torchs_own_settings_hold_beside_a_run_key(job, setting):
    start(job, KEY | setting, KEY | setting)
    job.expect_to_end_well()


@pytest.mark.parametrize(("backend", "said"), [("redis", "TLS is required"), ("rdzv-c10d", "but the store does not")])
def test_a_node_that_requires_tls_does_not_go_without(job, said):
    start(job, KEY | {"RDZV_STORE_TLS": "off"}, KEY | {"RDZV_STORE_TLS": "required"})
    assert job.statuses("b") == {"b": 1}
    assert said in job.nodes["b"].log()
