"""Which facts about processes the system gives, and who says that one is missing."""

from __future__ import annotations

import socket
import sys
from collections import defaultdict

import pytest

from rdzv_command.doctor.launcher import check_system
from rdzv_launcher.private_torch import assumptions
from rdzv_launcher.proc import processes, sources, traffic
from rdzv_launcher.proc.processes import read
from rdzv_launcher.proc.sources import Source

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="needs /proc")

SYSTEMS = {
    "macOS": (processes, "read", lambda _: b"", Source.PROC),
    "no lists": (processes, "kernel_lists_children", lambda: False, Source.CHILDREN),
    "no counters": (processes, "read", lambda path: b"" if path.endswith("/io") else read(path), Source.IO),
    "a misspelt counter": (processes, "read", lambda path: read(path).replace(b"rchar", b"char"), None),
    "no such socket": (socket, "AF_NETLINK", 999, Source.SOCK_DIAG),
    "no such request": (traffic, "_SOCK_DIAG_BY_FAMILY", 999, Source.SOCK_DIAG),
}


@pytest.mark.parametrize("system", SYSTEMS)
def test_a_missing_source_is_named_by_the_doctor_and_by_a_launcher_with_a_timeout(monkeypatch, system):
    *change, source = SYSTEMS[system]
    warnings = []
    monkeypatch.setattr(processes, "kernel_lists_children", lambda: True)
    monkeypatch.setattr(*change)
    monkeypatch.setattr(sources, "missing", sources.missing.__wrapped__)
    monkeypatch.setattr(assumptions, "AT_START", ())
    monkeypatch.setattr(assumptions.logger, "warning", lambda _, text: warnings.append(text))
    for timeout in (None, 60):
        assumptions.check_at_start(defaultdict(bool, stall_timeout=timeout))
    assert warnings == [finding.text for finding in check_system()] == ([source.value] if source else [])


def test_the_traffic_of_the_host_includes_that_of_a_worker(puppet):
    before = traffic.carried_by_host()
    puppet().do("one, other = connect(); one.sendall(bytes(20_000)); other.makefile('rb').read(20_000)")
    assert traffic.carried_by_host() >= before + 20_000
