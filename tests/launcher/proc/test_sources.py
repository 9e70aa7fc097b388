"""Which facts about processes the system gives, and who says that one is missing."""

from __future__ import annotations

import socket
import sys

import pytest

from rdzv_command.doctor.launcher import check_system
from rdzv_core.options import HANDLER_OPTIONS, read_options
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


@pytest.fixture
def warnings_at_start(monkeypatch):
    """A function that returns the warnings of a launcher with these options."""
    monkeypatch.setattr(processes, "kernel_lists_children", lambda: True)
    monkeypatch.setattr(sources, "missing", sources.missing.__wrapped__)
    monkeypatch.setattr(assumptions, "AT_START", ())

    def start(**config) -> list[str]:
        warnings = []
        monkeypatch.setattr(assumptions.logger, "warning", lambda text, *values: warnings.append(text % values))
        assumptions.check_at_start(read_options(HANDLER_OPTIONS, config=config, environ={}))
        return warnings

    return start


@pytest.mark.parametrize("system", SYSTEMS)
def test_missing_system_metric_is_reported_by_doctor_and_launcher(monkeypatch, warnings_at_start, system):
    *change, source = SYSTEMS[system]
    monkeypatch.setattr(*change)
    assert warnings_at_start() == []

    warnings = warnings_at_start(stall_timeout=60)
    texts = [warning.removeprefix("Option 'stall_timeout' needs Linux. ") for warning in warnings]
    assert texts == [finding.text for finding in check_system()] == ([source.value] if source else [])


@pytest.mark.parametrize(
    ("option", "value", "needs_proc"),
    [
        ("hang_timeout", 60, True),
        ("exit_timeout", 60, True),
        ("kill_timeout", 60, True),
        ("leave_notice", 60, True),
        ("notice_command", "false", True),
        ("drain_bad_nodes", True, True),
        ("drain_stragglers", True, True),
        ("max_rounds_without_progress", 3, True),
        ("leave_notice", 0, False),
        ("finish_timeout", 60, False),
    ],
)
def test_without_proc_each_option_that_needs_it_says_so(monkeypatch, warnings_at_start, option, value, needs_proc):
    monkeypatch.setattr(sources, "missing", lambda: ())
    assert warnings_at_start(**{option: value}) == []

    monkeypatch.setattr(sources, "missing", lambda: (Source.PROC,))
    expected = [f"Option '{option}' needs Linux. {Source.PROC.value}"] if needs_proc else []
    assert warnings_at_start(**{option: value}) == expected


def test_the_traffic_of_the_host_includes_that_of_a_worker(start_process):
    before = traffic.carried_by_host()
    start_process().do("one, other = connect(); one.sendall(bytes(20_000)); other.makefile('rb').read(20_000)")
    assert traffic.carried_by_host() >= before + 20_000


def test_hang_timeout_is_accepted_if_torch_has_no_counters(warnings_at_start, monkeypatch):
    monkeypatch.setitem(vars(assumptions.COUNTERS), "holds", False)
    warnings_at_start(hang_timeout=300)
    assert assumptions.COUNTERS.refusals({"hang_timeout": 300}) == [], "rdzv doctor would fail"
