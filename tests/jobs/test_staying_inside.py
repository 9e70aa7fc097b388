"""A mistake in a test fails, and does not reach another machine.

All real connections here are tried in a network of their own, so a broken guard reaches nothing real either.
"""

from __future__ import annotations

import os
import socket
import subprocess
import sys
from contextlib import nullcontext
from pathlib import Path

import pytest

from tests.outside_guard import OutsideGuard

ROOT = Path(__file__).parents[2]


def run_in_own_network(set_up: str, *arguments: str | Path) -> str:
    """Run Python after the shell commands of ``set_up``, and return its output."""
    script = f'ip link set lo up; {set_up}; exec "$@"'
    command = ["unshare", "--net", "sh", "-ec", script, "-", sys.executable, *arguments]
    environment = os.environ | {"PYTEST_ADDOPTS": ""}
    done = subprocess.run(command, cwd=ROOT, env=environment, capture_output=True, text=True, timeout=280, check=False)
    return done.stdout + done.stderr


DIAL = """
import errno, socket

def dial():
    with socket.socket() as client:
        return errno.errorcode.get(client.connect_ex(("10.77.0.1", 7000)), "connected")

if __name__ == "__main__":
    print(dial())
"""
AROUND_A_LAN = """
import os, runpy, socket, sys
from pathlib import Path
from tests.jobs.fork_server import ForkServer
from tests.jobs.lan import Lan
from tests.jobs.launcher import run_command

folder = Path(sys.argv[1])
script, log = folder / "dial.py", folder / "log"

def dial_from_children(servers, **variables):
    environment = os.environ | variables
    run_command([sys.executable, script], environment, log).wait(60)
    yield log.read_text().strip()
    for server in servers:
        log.unlink()
        server.start([], environment, log, script).wait(60)
        yield log.read_text().strip()

dial = runpy.run_path(str(script))["dial"]
with socket.create_server(("10.77.0.1", 7000)), ForkServer() as early, ForkServer() as late:
    print("before:", dial(), *dial_from_children([early]))
    with Lan(folder, "gpu-a", "gpu-b") as lan:
        print("no host:", dial(), *dial_from_children([early, late]))
        print("on a host:", *dial_from_children([early, late], **lan.hosts["gpu-b"].environment))
    print("after:", dial(), *dial_from_children([early, late]))
"""


@pytest.mark.slow
@pytest.mark.needs_namespaces
@pytest.mark.needs_torch
@pytest.mark.timeout(300)
def test_only_a_host_has_a_route_while_a_lan_exists(tmp_path):
    """A listener stands for a company's machine with the address of gpu-a. Nothing listens on gpu-a itself."""
    (tmp_path / "dial.py").write_text(DIAL)

    said = run_in_own_network("ip address add 10.77.0.1/32 dev lo", "-c", AROUND_A_LAN, tmp_path)

    expected = [
        "before: connected connected connected",
        "no host: ENETUNREACH ENETUNREACH ENETUNREACH ENETUNREACH",
        "on a host: ECONNREFUSED ECONNREFUSED ECONNREFUSED",
        "after: connected connected connected connected",
    ]
    assert said.splitlines()[:4] == expected, said


CARELESS_TESTS = """
import contextlib, socket

def test_own_address():
    with socket.create_server(("10.77.0.1", 0)) as server:
        socket.create_connection(server.getsockname()).close()

def test_other_machine():
    with contextlib.suppress(OSError):
        socket.create_connection(("10.77.0.2", 7000), timeout=1).close()
"""


@pytest.mark.slow
@pytest.mark.needs_namespaces
@pytest.mark.timeout(300)
def test_a_test_that_dials_another_machine_fails_although_it_catches_the_error(tmp_path):
    (tmp_path / "test_it.py").write_text(CARELESS_TESTS)
    card = "ip link add eth0 up type bridge; ip address add 10.77.0.1/24 dev eth0"
    options = ["-q", "-p", "conftest", f"--rootdir={tmp_path}", f"--basetemp={tmp_path}/tmp"]

    said = run_in_own_network(card, "-m", "pytest", *options, tmp_path)

    assert "This test has tried to reach another machine: 10.77.0.2 port 7000." in said
    assert "2 passed, 1 error" in said


@pytest.mark.parametrize(
    ("event", "kind", "host", "is_refused"),
    [
        ("socket.connect", socket.SOCK_STREAM, "192.0.2.1", True),
        ("socket.connect", socket.SOCK_STREAM, "::ffff:192.0.2.1", True),
        ("socket.connect", socket.SOCK_STREAM, "2001:db8::1", True),
        ("socket.connect", socket.SOCK_STREAM, "127.0.0.2", False),
        ("socket.connect", socket.SOCK_STREAM, "::ffff:127.0.0.1", False),
        ("socket.connect", socket.SOCK_STREAM, "localhost", False),
        ("socket.connect", socket.SOCK_STREAM, "0.0.0.0", False),
        ("socket.connect", socket.SOCK_STREAM, "", False),
        ("socket.connect", socket.SOCK_DGRAM, "192.0.2.1", False),
        ("socket.sendto", socket.SOCK_DGRAM, "192.0.2.1", True),
    ],
)
def test_the_guard_refuses_only_packets_to_another_machine(event, kind, host, is_refused):
    """The guard only gets the event. No socket is connected."""
    guard = OutsideGuard()

    with socket.socket(type=kind) as sender, pytest.raises(OSError, match="another") if is_refused else nullcontext():
        guard.audit(event, (sender, (host, 7)))

    assert guard.take_refused() == ([f"{host} port 7"] if is_refused else [])
    assert guard.take_refused() == []


@pytest.mark.parametrize("name", ["redis.example", "zeta.invalid"])
def test_the_guard_answers_for_a_reserved_name_instead_of_dns(name):
    with pytest.raises(socket.gaierror):
        OutsideGuard().audit("socket.getaddrinfo", (name, 7, 0, 0, 0))
