"""Jobs on several hosts: what loopback cannot show."""

from __future__ import annotations

import json
import signal
import sys
from collections.abc import Iterator
from functools import partial
from pathlib import Path

import pytest

from rdzv_core.kit.store_tls import _COUNT_KEYS
from tests.jobs.lan import Host, Lan, ip
from tests.jobs.launcher import CONF, WORKERS, Job, MakeJob
from tests.jobs.queries import rounds, wait_for_world

pytestmark = [
    pytest.mark.needs_torch,
    pytest.mark.needs_namespaces,
    pytest.mark.slow,
    pytest.mark.timeout(240),
    pytest.mark.xdist_group("hosts"),
]

BY_CONNECTION = {**CONF, "keep_alive_interval": 100}
"""No TTL ends during the test."""


@pytest.fixture
def lan(tmp_path: Path) -> Iterator[Lan]:
    with Lan(tmp_path, "gpu-a", "gpu-b", "gpu-c", "store") as lan:
        yield lan


@pytest.fixture
def over_redis(make_job: MakeJob, lan: Lan) -> Iterator[MakeJob]:
    with lan.hosts["store"].serve("rdzv_redis.server") as endpoint:
        yield partial(make_job, backend="redis", endpoint=endpoint, local_addr=None)


@pytest.fixture
def over_etcd(make_job: MakeJob, lan: Lan) -> Iterator[MakeJob]:
    with lan.hosts["store"].serve("rdzv_etcd.server") as endpoint:
        yield partial(make_job, backend="etcd-v3", endpoint=endpoint, local_addr=None)


@pytest.fixture
def over_c10d(make_job: MakeJob) -> MakeJob:
    """One of the nodes hosts the store: gpu-a, if a test says nothing else."""
    return partial(make_job, backend="rdzv-c10d", endpoint="gpu-a", local_addr=None)


def start(job: Job, *hosts: Host) -> None:
    for host in hosts:
        job.start(host.name, **host.environment)


def gpus(lan: Lan) -> list[Host]:
    return [host for host in lan.hosts.values() if host.name != "store"]


def test_hosts_meet_at_their_own_addresses(over_redis, lan):
    job = over_redis("3", arguments=["--steps=3"])
    start(job, *gpus(lan))
    job.expect_to_end_well()
    for rank, host in enumerate(gpus(lan)):
        node = job.nodes[host.name]
        assert rounds(node) == [(rank, 3)], "ranks by address"
        assert f"({host.address}) joins run" in node.log()
        assert node.progress("begun")[0]["master"].startswith("10.77.0.1:")


@pytest.mark.parametrize("killed", ["gpu-a", "gpu-c"])
def test_hosts_notice_a_killed_launcher_at_once(over_redis, lan, end, killed):
    """One of them is rank 0."""
    job = over_redis("2:3", worker="alone", conf=BY_CONNECTION, arguments=[f"--until={end}"])
    start(job, *gpus(lan))
    wait_for_world(job, 3, *job.nodes)
    job.nodes[killed].signal(signal.SIGKILL)
    survivors = [name for name in job.nodes if name != killed]
    wait_for_world(job, 2, *survivors)
    end.touch()
    job.expect_to_end_well(*survivors)


@pytest.mark.before_release
@pytest.mark.parametrize("store", ["over_redis", "over_etcd", "over_c10d"])
def test_a_host_whose_cable_was_pulled_is_missed_and_comes_back(store, request, lan, end):
    job = request.getfixturevalue(store)("2:3", worker="alone", max_restarts=3, arguments=[f"--until={end}"])
    start(job, *gpus(lan))
    wait_for_world(job, 3, *job.nodes)
    lan.unplug(lan.hosts["gpu-c"])
    wait_for_world(job, 2, "gpu-a", "gpu-b")
    lan.plug_in(lan.hosts["gpu-c"])
    wait_for_world(job, 3, *job.nodes)
    end.touch()
    job.expect_to_end_well()


@pytest.mark.before_release
@pytest.mark.parametrize(
    "endpoint",
    ["gpu-b:29400", "10.77.0.2:29400", "gpu-b:29400,gpu-a:29400"],
    ids=["by name", "by address", "by list"],
)
def test_the_host_that_the_endpoint_names_hosts_the_store(over_c10d, lan, endpoint):
    job = over_c10d("3", endpoint=endpoint, arguments=["--steps=3"])
    start(job, *gpus(lan))
    job.expect_to_end_well()
    hosting = [name for name, node in job.nodes.items() if "this process hosts the store" in node.log()]
    assert hosting == ["gpu-b"]


def test_a_store_listens_at_the_address_in_the_endpoint_only(over_c10d, lan, end):
    job = over_c10d("3", endpoint="10.77.0.2:29400", worker="alone", arguments=[f"--until={end}"])
    start(job, *gpus(lan))
    wait_for_world(job, 3, *job.nodes)
    assert lan.hosts["gpu-b"].listeners() == {"10.77.0.2:29400"}
    end.touch()
    job.expect_to_end_well()


def test_a_firewall_needs_to_let_only_the_documented_ports_through(over_redis, lan, end):
    """The store's, and bootstrap_ports. What workers open themselves is not ours: these open nothing."""
    conf = {**BY_CONNECTION, "bootstrap_ports": "29500-29505"}
    for host in gpus(lan):
        host.let_through("6379", "29500-29505")
    job = over_redis("2:3", worker="alone", conf=conf, arguments=[f"--until={end}"])
    start(job, *gpus(lan))
    wait_for_world(job, 3, *job.nodes)
    store, peers = lan.hosts["gpu-a"].listeners()
    assert {store, peers} <= {f"10.77.0.1:{port}" for port in range(29500, 29506)}, "at its address, and no other"
    assert not lan.hosts["gpu-b"].listeners(), "only rank 0 takes connections"

    job.nodes["gpu-c"].signal(signal.SIGKILL)
    wait_for_world(job, 2, "gpu-a", "gpu-b")
    end.touch()
    job.expect_to_end_well("gpu-a", "gpu-b")


@pytest.mark.before_release
@pytest.mark.parametrize("store", ["over_redis", "over_etcd", "over_c10d"])
def test_a_firewall_that_forgets_connections_costs_only_new_ones(store, request, lan, end):
    conf = {**CONF, "keep_alive_interval": 3}  # an unanswered call to etcd takes 3 s
    job = request.getfixturevalue(store)("2:3", worker="alone", conf=conf, arguments=[f"--until={end}"])
    start(job, *gpus(lan))
    wait_for_world(job, 3, *job.nodes)
    forgotten = set(lan.hosts["gpu-c"].connections())
    lan.forget_connections(lan.hosts["gpu-c"])
    job.wait(lambda: len(set(lan.hosts["gpu-c"].connections()) - forgotten), "a new connection")
    job.let_pass(3 * conf["keep_alive_interval"])  # the TTL
    assert [node.lives() for node in job.nodes.values()] == [1, 1, 1]

    job.nodes["gpu-b"].signal(signal.SIGKILL)
    wait_for_world(job, 2, "gpu-a", "gpu-c")
    end.touch()
    job.expect_to_end_well("gpu-a", "gpu-c")


@pytest.mark.before_release
def test_a_name_that_the_network_learns_late_is_waited_for(over_c10d, lan, tmp_path):
    """As in Kubernetes, whose DNS knows a pod some seconds after it has started."""
    lan.name("gpu-b", "gpu-c")
    job = over_c10d("3", endpoint="gpu-a:29400", arguments=["--steps=3"])
    start(job, *gpus(lan))
    job.wait(lambda: all("gpu-a" in node.log() for node in job.nodes.values()), "a word about the name")
    lan.name("gpu-a", "gpu-b", "gpu-c")
    job.expect_to_end_well()


@pytest.mark.parametrize("lost", ["gpu-a", "gpu-c"])
def test_a_host_without_power_is_missed_before_its_ttl(over_redis, lan, end, lost):
    job = over_redis("2:3", worker="alone", conf=BY_CONNECTION, max_restarts=3, arguments=[f"--until={end}"])
    start(job, *gpus(lan))
    wait_for_world(job, 3, *job.nodes)
    job.wait(lambda: all(len(node.progress("step")) > 5 for node in job.nodes.values()), "some steps")
    lan.stall(lan.hosts[lost])
    wait_for_world(job, 2, *(name for name in job.nodes if name != lost))


@pytest.mark.exhaustive  # on a busy machine, a node may answer too late
def test_hosts_that_lose_each_other_but_reach_the_store_restart_nobody(over_redis, lan, end):
    job = over_redis("2:3", worker="alone", conf=BY_CONNECTION, max_restarts=3, arguments=[f"--until={end}"])
    start(job, *gpus(lan))
    wait_for_world(job, 3, *job.nodes)
    job.wait(lambda: all(len(node.progress("step")) > 5 for node in job.nodes.values()), "some steps")
    lan.hosts["gpu-a"].let_through("6379")
    job.let_pass(10)
    assert [node.lives() for node in job.nodes.values()] == [1, 1, 1]


@pytest.mark.before_release
def test_nodes_that_cannot_reach_each_other_both_end_with_the_cause(over_redis, lan):
    lan.hosts["gpu-b"].let_through("6379")
    job = over_redis("2", worker="alone", conf={**CONF, "join_timeout": 10})
    start(job, *gpus(lan)[:2])
    assert all(job.statuses().values())
    for node in job.nodes.values():
        error = node.log().rpartition("RendezvousTimeoutError")[2]
        assert "10.77.0.2 cannot reach rank 0 at 10.77.0.1:" in error
        assert "bootstrap_ports" in error


@pytest.mark.before_release
@pytest.mark.needs_ipv6
def test_rank_0_publishes_ipv4_for_a_member_without_ipv6(over_redis, lan):
    first, second, _ = gpus(lan)
    ip("address", "add", "fd77::1/64", "dev", "eth0", "nodad", within=first.namespace)
    job = over_redis("2", worker="alone", conf={**CONF, "placement": "hint"}, arguments=["--steps=1"])
    job.start(first.name, **first.environment, PET_LOCAL_ADDR="fd77::1", RDZV_RANK_HINT="0")
    job.start(second.name, **second.environment, RDZV_RANK_HINT="1")
    job.expect_to_end_well()
    assert "one node uses IPv4 and the other IPv6" in job.nodes[second.name].log()
    assert job.nodes[second.name].progress("begun")[0]["master"].startswith("10.77.0.1:")


@pytest.mark.before_release
def test_the_host_of_the_store_may_call_itself_localhost(over_c10d, lan):
    first, second, _ = gpus(lan)
    job = over_c10d("2", endpoint="localhost:29400", arguments=["--steps=1"])
    start(job, first)
    job.endpoint = "10.77.0.1:29400"
    start(job, second)
    job.expect_to_end_well()
    assert "all other nodes need --rdzv-endpoint=10.77.0.1:29400" in job.nodes[first.name].log()


@pytest.mark.before_release
def test_two_doctors_find_the_port_that_a_firewall_closes(lan):
    first, second, _ = gpus(lan)
    ip("rule", "add", "ipproto", "tcp", "dport", "29502", "unreachable", within=second.namespace)

    with lan.hosts["store"].serve("rdzv_etcd.server") as endpoint:
        command = [Path(sys.executable).with_name("rdzv"), "doctor", "--peer", "--json", "--backend=etcd-v3"]
        command += [f"--endpoint={endpoint}", "--bootstrap-ports=29500-29502", "--wait=60"]
        doctors = [host.start(*command) for host in (first, second)]
        said = [doctor.communicate(timeout=150)[0] for doctor in doctors]

    assert [doctor.returncode for doctor in doctors] == [1, 1]
    for findings in map(json.loads, said):
        assert {found["text"] for found in findings if found["check"] == "path"} == {
            "10.77.0.1 reaches 10.77.0.2 on ports 29500, 29501, 29502.",
            "10.77.0.2 reaches 10.77.0.1 on ports 29500, 29501.",
            "10.77.0.2 cannot reach 10.77.0.1 on port 29502: Network is unreachable.",
        }


@pytest.mark.before_release
@pytest.mark.parametrize(("typed", "given"), [("gpu-a", "gpu-a"), ("gpu-b", "127.0.0.1")])
def test_the_typed_port_of_one_node_leads_to_its_store_only_on_its_own_host(make_job: MakeJob, lan: Lan, typed, given):
    own, other, _ = gpus(lan)
    job = make_job("1", backend="", endpoint="", environment={"RDZV_OVERRIDE": "c10d", "RDZV_MAX_RESTARTS": "0"})
    options = [f"--master-addr={typed}", "--master-port=29500", str(WORKERS / "snippet.py")]
    node = job.run("node", ["torchrun", *options, "import signal; signal.pause()"], **own.environment)
    job.wait(node.lives, "the worker")
    assert node.progress()[0]["master"] == f"{given}:29500"
    program = f"import socket; store = socket.create_connection(({own.address!r}, 29500)); print('open', flush=True)\n"
    program += f"store.sendall({_COUNT_KEYS!r}); store.recv(1) and print('answers')"
    said = [host.start(sys.executable, "-c", program).communicate()[0].split() for host in (own, other)]
    assert said == [["open", "answers"], ["open"]]
