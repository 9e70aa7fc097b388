"""``rdzv doctor`` where nodes can meet, and where they cannot. What it says of one backend is tested in its plugin."""

from __future__ import annotations

import http.server
import json
import math
import re
import socket
import subprocess
import sys
import threading
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest
from rdzv_redis import RedisServer

from rdzv_command.doctor import capacity, network
from rdzv_core.backend import Finding
from rdzv_core.command import main
from rdzv_core.endpoint import Endpoint
from tests.torch_warnings import without_dns_warnings

ONLY_HERE = ("warning", "address", "Only nodes on this machine can reach 127.0.0.1.")


@pytest.fixture
def examine(monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]) -> Callable:
    """Returns the exit status and the findings, without times: this machine may be busy."""
    monkeypatch.setattr(network, "SLOW_DNS", math.inf)
    monkeypatch.setattr("rdzv_command.doctor.store.SLOW_CALL", math.inf)

    def examine(endpoint: str, *options: str) -> tuple[int, list[tuple[str, str, str]]]:
        status = main(["doctor", "--json", "--endpoint", endpoint, *options])
        findings = [Finding(**found) for found in json.loads(capsys.readouterr().out)]
        assert all(found.advice for found in findings if found.level == "warning")
        return status, [(f.level, f.check, re.sub(r"\d+\.\d m?s\b", "N ms", f.text)) for f in findings]

    return examine


@pytest.fixture(scope="module")
def redis() -> Iterator[RedisServer]:
    with RedisServer() as server:
        yield server


class Quiet(http.server.BaseHTTPRequestHandler):
    def log_message(self, *_: object) -> None: ...


@pytest.fixture
def web_server() -> Iterator[int]:
    """The port of a program that is no store."""
    with http.server.ThreadingHTTPServer(("127.0.0.1", 0), Quiet) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        yield server.server_port
        server.shutdown()


@pytest.fixture
def silent_server() -> Iterator[int]:
    """The port of a program that never answers. A web server may answer torch's ping, which holds a process id."""
    with socket.create_server(("127.0.0.1", 0)) as server:
        yield server.getsockname()[1]


@pytest.fixture
def free_port() -> int:
    with socket.create_server(("127.0.0.1", 0)) as server:
        return int(server.getsockname()[1])


@pytest.fixture(params=[["127.0.0.1"], ["::1", "127.0.0.1"]], ids=" ".join)
def localhost(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> list[str]:
    """The addresses that ``localhost`` has during the test, whatever this machine's /etc/hosts lists."""
    real = socket.getaddrinfo

    def resolve(host, *args, **kwargs):
        addresses = request.param if host == "localhost" else [host]
        return [answer for address in addresses for answer in real(address, *args, **kwargs)]

    monkeypatch.setattr(socket, "getaddrinfo", resolve)
    return request.param


def test_doctor_passes_a_healthy_backend_and_removes_its_trial_run(
    redis: RedisServer, localhost, examine, capsys: pytest.CaptureFixture[str], monkeypatch
):
    monkeypatch.setenv("RDZV_READ_TIMEOUT", "60")
    monkeypatch.setenv("RDZV_RUN_KEY", "secret")

    status, found = examine(f"redis://localhost:{redis.port}")

    assert status == 0
    assert found[:4] == [
        ("ok", "name", f"The name 'localhost' resolves to {', '.join(localhost)}. DNS took N ms."),
        ("ok", "port", f"This node can connect to localhost:{redis.port}."),
        ("ok", "address", "Other nodes reach this one at 127.0.0.1. Reverse DNS for it took N ms."),
        ONLY_HERE,
    ]
    assert found[4] == ("ok", "access", "The redis backend answers, and accepts this node.")
    assert [finding for finding in found if finding[1] != "torchrun"][-3:] == [
        ("ok", "run key", "A run key is set, so nodes ignore unsigned data."),
        ("ok", "latency", "A call to the backend takes N ms, the median of 9."),
        ("ok", "round trip", "A node joined a trial run, and left it."),
    ]

    assert main(["list", "--endpoint", f"redis://{redis.endpoint}"]) == 0
    assert "there are no runs" in capsys.readouterr().err, "the trial run is still there"


def test_doctor_prints_readable_findings_and_a_final_verdict(
    redis: RedisServer, capsys: pytest.CaptureFixture[str], monkeypatch
):
    monkeypatch.setenv("RDZV_READ_TIMEOUT", "60")
    assert main(["doctor", "--endpoint", f"redis://{redis.endpoint}"]) == 0
    said = capsys.readouterr().out.splitlines()
    assert said[0] == "ok       name        127.0.0.1 is an address, and needs no DNS."
    assert "other nodes were not tested" in said[-2]
    assert said[-1] == "Nodes can meet here."


def test_doctor_does_not_warn_about_a_loopback_address_for_one_node(redis: RedisServer, examine):
    assert ONLY_HERE not in examine(f"redis://{redis.endpoint}", "--nodes=1")[1]


def test_doctor_warns_about_a_remote_store_without_a_run_key(redis: RedisServer, examine, monkeypatch):
    monkeypatch.setattr(Endpoint, "is_loopback", False)
    text = "No run key is set: anyone who may write to the backend can join a job and become its rank 0."
    assert ("warning", "run key", text) in examine(f"redis://{redis.endpoint}")[1]


@pytest.mark.parametrize(("first_line", "level"), [("", "ok"), ("# the run key", "warning")])
def test_doctor_warns_if_the_run_key_is_no_secret(
    redis: RedisServer, examine, monkeypatch, tmp_path, first_line, level
):
    (tmp_path / "key").write_text(f"{first_line}\ns3cret\n")
    monkeypatch.setenv("RDZV_RUN_KEY_FILE", str(tmp_path / "key"))
    _, findings = examine(f"redis://{redis.endpoint}")
    assert [found for found, check, _ in findings if check == "run key"] == [level]


def test_doctor_gives_advice_for_slow_dns(
    redis: RedisServer, localhost, capsys: pytest.CaptureFixture[str], monkeypatch
):
    monkeypatch.setattr(network, "SLOW_DNS", 0.0)
    main(["doctor", "--endpoint", f"redis://localhost:{redis.port}"])
    said = capsys.readouterr().out
    assert f"Repair DNS, or add '{localhost[0]} localhost' to /etc/hosts on every node." in said
    assert "torch waits for that at each connection between nodes." in said
    assert 'RES_OPTIONS="timeout:1 attempts:1"' in said


def test_dns_lookup_times_out_with_a_message(monkeypatch):
    monkeypatch.setattr(network, "DNS_TIMEOUT", 0.01)
    is_over = threading.Event()
    assert str(network._look_up(is_over.wait)[1]) == "DNS does not answer"
    is_over.set()


def test_doctor_fails_for_an_unresolvable_hostname(examine):
    status, found = examine("redis://zeta.invalid")
    (level, check, text), *others = found
    assert (status, level, check, others) == (1, "failure", "name", [])
    assert text.startswith("This node cannot resolve the name 'zeta.invalid': ")


@pytest.mark.parametrize("scheme", ["redis", "etcd"])
def test_doctor_fails_if_the_connection_is_refused(scheme: str, free_port: int, examine):
    status, found = examine(f"{scheme}://127.0.0.1:{free_port}")
    text = f"This node cannot connect to 127.0.0.1:{free_port}: Connection refused."
    assert (status, found[-1]) == (1, ("failure", "port", text))


def test_doctor_only_warns_if_one_of_several_addresses_is_down(free_port: int, examine, monkeypatch):
    from rdzv_etcd import EtcdServer

    monkeypatch.setenv("RDZV_READ_TIMEOUT", "6")
    with EtcdServer() as server:
        status, found = examine(f"etcd://127.0.0.1:{free_port},{server.endpoint}")
    text = f"This node cannot connect to 127.0.0.1:{free_port}: Connection refused."
    assert status == 0
    assert ("warning", "port", text) in found


@pytest.mark.parametrize(
    ("scheme", "other", "said"),
    [
        ("redis", "web_server", "this is not a Redis server"),
        ("etcd", "web_server", "this is not etcd (HTTP status 501)"),
        pytest.param(
            "c10d",
            "silent_server",
            "the port is taken by another process",
            marks=[pytest.mark.needs_torch, pytest.mark.slow],
        ),
    ],
)
def test_doctor_fails_if_another_kind_of_server_listens(
    scheme: str, other: str, said: str, request: pytest.FixtureRequest
):
    """In a process of its own: torch goes on trying to connect, which would delay other tests."""
    endpoint = f"{scheme}://127.0.0.1:{request.getfixturevalue(other)}"
    program = [Path(sys.executable).with_name("rdzv"), "doctor", "--endpoint", endpoint]

    ended = subprocess.run(program, capture_output=True, text=True, timeout=100, check=False)

    assert (ended.returncode, without_dns_warnings(ended.stderr)) == (1, "")
    *_, last, _, verdict = ended.stdout.splitlines()
    assert last.startswith("failure  access ")
    assert said in last
    assert verdict == "Nodes cannot meet here."


@pytest.mark.needs_torch
def test_doctor_reports_which_process_hosts_the_c10d_store(free_port: int, examine, monkeypatch):
    from rdzv_c10d import C10dServer

    monkeypatch.setenv("RDZV_CALL_TIMEOUT", "60")
    endpoint = f"c10d://127.0.0.1:{free_port}"
    status, found = examine(endpoint)
    text = "No other node hosts the store, so this one does during the check, as it would for a job."
    assert status == 0
    assert ("ok", "server", text) in found
    with C10dServer() as server:
        status, found = examine(f"c10d://{server.endpoint}")
    assert status == 0
    assert ("ok", "server", "Another process hosts the store.") in found


def test_doctor_fails_if_the_store_loses_written_data(redis: RedisServer, examine, monkeypatch):
    from rdzv_redis import RedisRendezvousBackend

    monkeypatch.setattr(RedisRendezvousBackend, "page", lambda *_: None)
    status, found = examine(f"redis://{redis.endpoint}")
    assert (status, found[-1]) == (1, ("failure", "round trip", "The backend lost what a trial run had just written."))


def test_doctor_reports_system_limits_that_a_large_job_exceeds(redis: RedisServer, examine, monkeypatch):
    settings = {"somaxconn": (4096,), "gc_thresh3": (1024,), "ip_local_port_range": (32768, 60999)}
    monkeypatch.setattr(capacity, "read_sysctl", lambda name: settings[name.rpartition(".")[2]])
    monkeypatch.setattr(capacity, "raise_file_limit", lambda: 4096)

    def limits(*options: str) -> list[str]:
        found = examine(f"redis://{redis.endpoint}", "--bootstrap-ports=29500-29502", *options)[1]
        found = [finding for finding in found if finding[1] != "torchrun"]
        assert [check for _, check, _ in found[-5:]] == ["files", "backlog", "neighbours", "ports", "ports"]
        return [level for level, _, _ in found[-5:]]

    assert limits("--nodes=1000", "--nproc-per-node=1") == ["ok"] * 5
    assert limits("--nodes=1000") == ["warning", "warning", "ok", "ok", "ok"]
    assert limits("--nodes=10000", "--bootstrap-ports=29500-29501") == ["failure", *["warning"] * 4]


@pytest.mark.parametrize(
    ("nodes", "somaxconn", "limit", "advised"),
    [
        (1000, 4096, "net.core.somaxconn is 4096.", "16000"),
        (10_000, 4096, "net.core.somaxconn is 4096.", "65535"),
        (1000, 131_072, "its backlog is 65535, the largest possible.", ""),
        (10_000, 65_535, "its backlog is 65535, the largest possible. The others are retried.", ""),
        (10_000, 131_072, "its backlog is 65535, the largest possible. The others are retried.", ""),
    ],
)
def test_backlog_check_is_capped_by_the_backlog_of_our_listeners(monkeypatch, nodes, somaxconn, limit, advised):
    monkeypatch.setattr(capacity, "read_sysctl", lambda name: (somaxconn,))
    monkeypatch.setattr(capacity, "raise_file_limit", lambda: 4096)
    (found,) = (found for found in capacity.check_capacity(nodes, 8, None) if found.check == "backlog")
    assert found.text == f"Rank 0 may get {8 * nodes} connections at once; {limit}"
    assert (found.level, found.advice.partition("somaxconn=")[2]) == ("warning" if advised else "ok", advised)


def test_peer_check_fails_if_no_other_node_answers(examine, monkeypatch):
    monkeypatch.setenv("RDZV_READ_TIMEOUT", "60")
    with RedisServer() as server:
        status, found = examine(f"redis://{server.endpoint}", "--peer", "--wait=1")
    assert (status, found[-1][:2]) == (1, ("failure", "path"))
    assert found[-1][2].startswith("No other node answered within 1 s.")
