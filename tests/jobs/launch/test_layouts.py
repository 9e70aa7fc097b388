"""Commands for torch's ``static`` in the networks that people have. Each runs with torch, and with the variable."""

from __future__ import annotations

import json
import re
import sys
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import NamedTuple

import pytest

from rdzv_core.endpoint import Address
from tests.jobs.lan import Host, Lan, ip
from tests.jobs.launcher import Job, Node
from tests.jobs.queries import history

pytestmark = [pytest.mark.needs_torch, pytest.mark.needs_namespaces, pytest.mark.slow, pytest.mark.timeout(240)]

PORT = 29500
GLOO = "GLOO_SOCKET_IFNAME"

UNEXPECTED_WARNING = re.compile(r"\[rdzv\] .* WARNING (?!The password|This node (cannot reach|reaches) the c10d)")
"""The server has no TLS, and node 1 may come before the master."""

TRAINS = """
import os, torch.distributed as dist
dist.init_process_group("gloo")
dist.barrier()
print("trained; interface", os.environ.get("GLOO_SOCKET_IFNAME"), flush=True)
dist.destroy_process_group()
"""
DIALS = """
import os, socket
socket.create_connection((os.environ["MASTER_ADDR"], int(os.environ["MASTER_PORT"])), 30).close()
"""
WAITS = """
import os, signal
print("run id", os.environ["TORCHELASTIC_RUN_ID"], "world", os.environ["WORLD_SIZE"], flush=True)
signal.pause()
"""
SERVICE = """
import socket, sys, threading
from contextlib import suppress

def copy(source, target):
    with suppress(OSError):
        while data := source.recv(65536):
            target.sendall(data)
        target.shutdown(socket.SHUT_WR)

server = socket.create_server((sys.argv[1], 29500))
print("ready", flush=True)
while True:
    client = server.accept()[0]
    try:
        master = socket.create_connection((sys.argv[2], 29500))
    except OSError:
        client.close()
        continue
    for ends in ((client, master), (master, client)):
        threading.Thread(target=copy, args=ends).start()
"""
"""Passes connections on to the master, as a load balancer does."""


class Layout(NamedTuple):
    network: str = "one network"
    names: str = "all names"
    master: str = "by address"
    remedy: str = ""
    """If the job cannot train with the variable: the option that its log names."""

    def __str__(self) -> str:
        return f"{self.network}, {self.names}, master {self.master}"


NETWORKS = "one network", "two networks", "IPv6"
LAYOUTS = [
    *(Layout(network, names) for network in NETWORKS for names in ("all names", "own name only", "127.0.1.1")),
    *(Layout(network, "all names", "by name") for network in NETWORKS),
    Layout("one network", "127.0.1.1", "by name"),
    Layout("IPv6", "127.0.1.1", "by name"),
    Layout("two networks", "127.0.1.1", "by name", remedy="--local-addr"),  # node 0 cannot know what the name means
    Layout("one network", "own name with all addresses", "by name"),
    Layout("two networks", "own name with both families", "by name"),
    Layout("one network", "names sort unlike addresses", "by name"),
    Layout("one network", "all names", "in two spellings"),
    Layout("one network", "own name only", "in two spellings"),
    Layout("one network", "all names", "behind a Service"),
    Layout("one open port", remedy="bootstrap_ports"),
]
IN_CI = {
    (Layout("one network", "own name with all addresses", "by name"), "redis"),
    (Layout("two networks", "127.0.1.1"), "redis"),
    (Layout("one network", "own name only"), "redis"),
    (Layout("one network", "all names", "behind a Service"), "c10d"),
}


@contextmanager
def build(layout: Layout, folder: Path) -> Iterator[Lan]:
    prefix = "fd77::" if layout.network == "IPv6" else "10.77.0."
    names = ["gpu-b", "gpu-a"] if layout.names == "names sort unlike addresses" else ["gpu-a", "gpu-b"]
    with Lan(folder, *names, "store", prefix=prefix) as lan, ExitStack() as stack:
        first, second, server = lan.hosts.values()
        known = [] if layout.names == "own name only" else [first.name, second.name]
        lan.name(*known, as_debian=layout.names == "127.0.1.1")
        for number, host in enumerate([first, second], start=1):
            if layout.names == "own name with all addresses":
                host.add_own_address("10.1.0.1", "containers")  # it sorts first, and no list of bridges has its name
            if layout.names == "own name with both families":
                host.add_own_address(f"fd77::{number}")
        if layout.network == "two networks":
            lan.add_management_network(server)
        if layout.network == "one open port":
            second.let_through(str(PORT), "6379")
        if layout.master == "behind a Service":
            service = stack.enter_context(server.start(sys.executable, "-c", SERVICE, server.address, first.address))
            stack.callback(service.kill)
            service.stdout.readline()
        yield lan


@pytest.fixture
def lan(tmp_path: Path) -> Iterator[Lan]:
    with build(Layout(), tmp_path) as lan:
        yield lan


@pytest.fixture
def job(make_job) -> Job:
    """Its nodes type their own commands."""
    return make_job("2", backend="", endpoint="")


def launch(job: Job, host: Host, rank: int, master: str, program: str, *more: str, **variables: str) -> Node:
    """Start torchrun as most scripts do. The host has no variable for gloo, unless it is given."""
    options = ["--nnodes=2", f"--node-rank={rank}", f"--master-addr={master}", f"--master-port={PORT}", *more]
    script = job.folder / "train.py"
    if not script.exists() or script.read_text() != program:  # another node may be reading it
        script.write_text(program)
    command = ["torchrun", *options, "--run-path", "--start-method=fork", str(script)]
    place = {name: value for name, value in host.environment.items() if name != GLOO}
    return job.run(f"{host.name}-{len(job.nodes)}", command, **place, **variables)


def typed_masters(layout: Layout, lan: Lan) -> list[str]:
    first, _, server = lan.hosts.values()
    address = f"[{first.address}]" if ":" in first.address else first.address
    return {
        "by address": [address, address],
        "by name": [first.name, first.name],
        "in two spellings": [first.name, address],
        "behind a Service": [server.address, server.address],
    }[layout.master]


def marks_of(layout: Layout, way: str) -> list[pytest.MarkDecorator]:
    marks = []
    if (layout, way) not in IN_CI:
        marks.append(pytest.mark.before_release)
    if layout.network == "IPv6" or layout.names == "own name with both families":
        marks.append(pytest.mark.needs_ipv6)
    return marks


@pytest.mark.before_release
@pytest.mark.parametrize(
    ("layout", "way"),
    [
        pytest.param(layout, way, marks=marks_of(layout, way))
        for layout in LAYOUTS
        for way in ("torch", "c10d", "redis")
    ],
    ids=str,
)
def test_what_trains_with_torch_trains_with_the_variable(job, tmp_path, layout, way):
    with build(layout, tmp_path) as lan, ExitStack() as stack:
        *hosts, server = lan.hosts.values()
        if way == "torch":
            variables = {GLOO: "eth0"} if layout.names == "127.0.1.1" else {}  # it cannot do without
        elif way == "c10d":
            variables = {"RDZV_OVERRIDE": "c10d"}
        else:
            variables = {"RDZV_OVERRIDE": stack.enter_context(server.serve("rdzv_redis.server"))}
        program = DIALS if layout.network == "one open port" else TRAINS
        for rank, master in enumerate(typed_masters(layout, lan)):
            last = launch(job, hosts[rank], rank, master, program, **variables)

        if layout.remedy and way != "torch":
            job.patience = 30
            advice = f"cannot reach rank 0 .*{layout.remedy}"
            job.wait(lambda: re.search(advice, last.log()), "cause and remedy", fixed=True)
            return
        job.expect_to_end_well()
        for node in job.nodes.values() if way != "torch" else ():
            assert not UNEXPECTED_WARNING.search(node.log())
            assert node.log().count("WARNING The password") <= 1 + (layout.master == "in two spellings"), "one a run"
            assert node.log().count(f"The workers get {GLOO}=eth0") == (layout.names == "127.0.1.1")


@pytest.mark.parametrize(
    ("variables", "ranks"),
    [
        pytest.param({}, [0, 1], id="torch", marks=pytest.mark.before_release),
        pytest.param({"RDZV_OVERRIDE": "c10d"}, [0, 1], id="as torch"),
        pytest.param({"RDZV_OVERRIDE": "c10d", "RDZV_PLACEMENT": "natural"}, [1, 0], id="by address"),
    ],
)
def test_a_c10d_command_keeps_torchs_ranks_unless_a_placement_is_set(job, tmp_path, variables, ranks):
    program = "import os; print('my rank is', os.environ['RANK'], flush=True)"
    options = "--rdzv-backend=c10d", f"--rdzv-endpoint=gpu-a:{PORT}"
    with build(Layout(names="names sort unlike addresses"), tmp_path) as lan:
        for rank, name in enumerate(["gpu-a", "gpu-b"]):
            launch(job, lan.hosts[name], rank, "gpu-a", program, *options, **variables)
        job.expect_to_end_well()

    logs = [node.log() for node in job.nodes.values()]
    assert [int(re.search(r"my rank is (\d)", log)[1]) for log in logs] == ranks


@pytest.mark.before_release
def test_the_port_of_a_master_opens_before_dns_knows_its_name(job, lan, tmp_path):
    first = lan.hosts["gpu-a"]
    launch(job, first, 0, "not-known-yet", WAITS, RDZV_OVERRIDE=str(tmp_path / "rdzv"))
    job.wait(lambda: f"*:{PORT}" in first.listeners(), "its port")


@pytest.mark.before_release
def test_nodes_that_all_have_rank_0_train_and_only_the_master_keeps_its_port(job, lan):
    first, second, _ = lan.hosts.values()
    late = launch(job, second, 0, first.address, WAITS, RDZV_OVERRIDE="c10d")
    job.wait(lambda: f"*:{PORT}" in second.listeners(), "the store of its NAT test")
    launch(job, first, 0, first.address, WAITS, RDZV_OVERRIDE="c10d")
    job.wait(lambda: "world 2" in late.log(), "the round")
    assert f"*:{PORT}" not in second.listeners()


@pytest.mark.before_release
@pytest.mark.parametrize(
    ("names", "options", "variables"),
    [
        pytest.param(["gpu-a", "gpu-a"], [], {}, id="one machine"),
        pytest.param(["gpu-a", "gpu-b"], [], {GLOO: "lo"}, id="the variable is set"),
        pytest.param(["gpu-a", "gpu-b"], ["--local-addr={}"], {}, id="--local-addr"),
    ],
)
def test_gloo_is_left_alone(job, lan, names, options, variables):
    lan.name("gpu-a", "gpu-b")
    program = f"import os; print('interface', os.environ.get({GLOO!r}))"
    for rank, name in enumerate(names):
        host = lan.hosts[name]
        own = [option.format(host.address) for option in options]
        launch(job, host, rank, lan.hosts["gpu-a"].address, program, *own, RDZV_OVERRIDE="c10d", **variables)
    job.expect_to_end_well()
    for node in job.nodes.values():
        assert f"interface {variables.get(GLOO)}" in node.log()
        assert (f"If the script uses gloo, set {GLOO}=eth0" in node.log()) == bool(options)


@pytest.mark.before_release
@pytest.mark.parametrize(("as_debian", "lines"), [(True, 1), (False, 0)])
def test_the_doctor_checks_the_hosts_own_name(lan, tmp_path, as_debian, lines):
    lan.name("gpu-a", as_debian=as_debian)
    command = [Path(sys.executable).with_name("rdzv"), "doctor", "--json", f"--endpoint={tmp_path / 'rdzv'}"]
    findings = json.loads(lan.hosts["gpu-a"].start(*command).communicate(timeout=150)[0])
    assert sum(f"the launcher sets {GLOO}=eth0" in finding["text"] for finding in findings) == lines


@pytest.mark.before_release
@pytest.mark.parametrize(
    ("begins", "follows"),
    [("10.77.0.1", "gpu-a"), ("gpu-a", "10.77.0.1")],
)
def test_a_late_node_with_another_spelling_joins_the_job_that_trains(job, lan, tmp_path, begins, follows):
    first, second, _ = lan.hosts.values()
    variables = {"RDZV_OVERRIDE": str(tmp_path / "rdzv"), "RDZV_NNODES": "1:2"}
    variables |= {"RDZV_LAST_CALL_TIMEOUT": "0.1", "RDZV_SCALE_UP_DELAY": "0"}
    early = launch(job, first, 0, begins, WAITS, **variables)
    job.wait(lambda: "world 1" in early.log(), "the first round")
    late = launch(job, second, 1, follows, WAITS, **variables)
    job.wait(lambda: "world" in late.log(), "its worker")
    assert f"run id {begins}:{PORT} world 2" in late.log()


@pytest.mark.before_release
def test_a_launcher_names_an_older_one_of_its_host_with_the_same_rank(job, lan, tmp_path):
    first, folder = lan.hosts["gpu-a"], str(tmp_path / "rdzv")
    old = launch(job, first, 0, first.address, WAITS, RDZV_OVERRIDE=folder)
    job.wait(lambda: "waits for 1 more node" in old.log(), "its wait")
    new = launch(job, first, 0, first.address, WAITS, RDZV_OVERRIDE=folder)
    warning = f"process {new.process.pid}, and the older process {old.process.pid}"
    job.wait(lambda: warning in new.log(), "the warning")
    run_id = str(Address(host=first.address, port=PORT))
    job.wait(lambda: warning in json.dumps(history(folder, run_id, "folder")), "its entry in the history")
    assert "older process" not in old.log()


@pytest.mark.before_release
def test_a_master_port_that_a_web_server_has_is_named(job, lan):
    first = lan.hosts["gpu-a"]
    with first.start(sys.executable, "-m", "http.server", "--bind", first.address, str(PORT)) as server:
        try:
            job.wait(first.listeners, "the web server")
            node = launch(job, first, 0, first.address, WAITS, RDZV_OVERRIDE="c10d")
            job.wait(lambda: "the port is taken by another process of this machine" in node.log(), "the cause")
        finally:
            server.kill()


@pytest.mark.before_release
def test_a_spare_with_fewer_workers_and_a_newer_script_gets_a_warning_for_each(job, lan, tmp_path):
    first, second, third = lan.hosts.values()
    variables = {"RDZV_OVERRIDE": str(tmp_path / "rdzv"), "RDZV_MAX_RESTARTS": "3"}
    stays = launch(job, first, 0, first.address, WAITS, **variables)
    leaves = launch(job, second, 1, first.address, WAITS, "--nproc-per-node=2", **variables)
    job.wait(lambda: "world 3" in stays.log(), "the first round")
    assert not UNEXPECTED_WARNING.search(stays.log())

    spare = launch(job, third, 1, first.address, f"{WAITS}# edited", **variables)
    job.wait(lambda: "is a spare" in spare.log(), "the spare")
    leaves.kill()

    def entries() -> str:
        return json.dumps(history(variables["RDZV_OVERRIDE"], f"{first.address}:{PORT}", "folder"))

    for warning in ("The world size of round 2 is 2, but was 3", "the script train.py has changed"):
        for text in (stays.log, spare.log, entries):
            job.wait(lambda warning=warning, text=text: warning in text(), warning)
    assert entries().count('"job_differs"') == 2


@pytest.mark.before_release
def test_a_node_hosts_the_backend_of_the_variable_although_it_first_looks_for_its_job(job, lan):
    first, second, _ = lan.hosts.values()
    for rank, host in enumerate([first, second]):
        launch(job, host, rank, first.name, TRAINS, RDZV_OVERRIDE=f"rdzv-c10d://{first.address}:29400")
    job.expect_to_end_well()


@pytest.mark.before_release
def test_a_master_behind_the_default_gateway_says_nothing_about_the_shared_network(job, lan):
    """Each node has an uplink of its own, and a public address for the master."""
    first, second, server = lan.hosts.values()

    with server.serve("rdzv_redis.server") as endpoint:
        for rank, host in enumerate([first, second]):
            ip("link", "add", "uplink", "up", "type", "veth", "peer", "name", "nowhere", within=host.namespace)
            ip("address", "add", f"10.80.{rank}.1/24", "dev", "uplink", within=host.namespace)
            ip("link", "set", "nowhere", "up", within=host.namespace)
            ip("route", "add", "default", "via", f"10.80.{rank}.2", within=host.namespace)
            ip("rule", "add", "ipproto", "udp", "dport", "53", "unreachable", within=host.namespace)
            launch(job, host, rank, "10.99.0.1", TRAINS, RDZV_OVERRIDE=endpoint)

        job.expect_to_end_well()
