"""Checks whether this machine could be rank 0 of a large job. Any node may become rank 0."""

from __future__ import annotations

from collections.abc import Iterator

from rdzv_command.doctor.findings import warn_if
from rdzv_core.backend import Finding
from rdzv_core.kit.limits import MORE_FILES, files_of_rank_0, raise_file_limit, read_sysctl
from rdzv_core.kit.tcp_store import BACKLOG
from rdzv_engine.for_command import ports_of_stores

SMALL_JOB = 16
"""Up to this many nodes, limits that are high enough are not listed."""


def check_capacity(nodes: int, workers: int, ports: range | None) -> Iterator[Finding]:
    """Name each limit that ``nodes`` nodes would meet, with ``workers`` workers each and these ``bootstrap_ports``."""
    connections = nodes * max(workers, 2)  # first two of each launcher, and then one of each worker
    findings = [
        _check_files(nodes, workers),
        *_check_backlog(connections),
        *_check_neighbours(nodes),
        *_check_ports(nodes, ports),
    ]
    for finding in findings:
        if finding.level != "ok" or nodes > SMALL_JOB:
            yield finding


def _check_files(nodes: int, workers: int) -> Finding:
    limit = raise_file_limit()
    needed = files_of_rank_0(nodes, workers)
    text = f"Rank 0 needs {needed} open files for {nodes} nodes and {nodes * workers} workers; its limit is {limit}."
    if needed <= limit:
        return Finding(level="ok", check="files", text=text)

    is_hopeless = 2 * nodes > limit  # even with one worker each, and no connections between launchers
    return Finding(level="failure" if is_hopeless else "warning", check="files", text=text, advice=MORE_FILES)


def _check_backlog(needed: int) -> Iterator[Finding]:
    """Check the queue of connections that rank 0 has not accepted yet."""
    setting = "net.core.somaxconn"
    text = f"Rank 0 may get {needed} connections at once"
    for limit in read_sysctl(setting):  # one value, or none if this system hides it
        if limit < BACKLOG:
            advice = _advise("each retry costs seconds", setting, min(2 * needed, BACKLOG))
            yield warn_if(needed > limit, "backlog", f"{text}; {setting} is {limit}.", advice)
        else:
            # The store asks for no more than BACKLOG, so a warning could advise nothing.
            overflow = " The others are retried." if needed > BACKLOG else ""
            sentences = f"{text}; its backlog is {BACKLOG}, the largest possible.{overflow}"
            yield Finding(level="ok", check="backlog", text=sentences)


def _check_neighbours(nodes: int) -> Iterator[Finding]:
    """Check the size of the ARP table."""
    setting = "net.ipv4.neigh.default.gc_thresh3"
    for limit in read_sysctl(setting):  # one value, or none if this system hides it
        text = f"Rank 0 can meet {nodes} hosts in its subnet; {setting} is {limit}."
        yield warn_if(nodes > limit, "neighbours", text, _advise("packets are lost", setting, 2 * nodes))


def _advise(effect: str, setting: str, value: int) -> str:
    return f"Above the limit, {effect}. On every node: sysctl -w {setting}={value}"


def _check_ports(nodes: int, ports: range | None) -> Iterator[Finding]:
    if ports is not None:
        needed = ports_of_stores() + 1  # and one for the connections between launchers
        text = f"Rank 0 listens on up to {needed} ports; bootstrap_ports has {len(ports)}."
        yield warn_if(needed > len(ports), "ports", text, f"Allow {needed} for each launcher of a machine.")

    if port_range := read_sysctl("net.ipv4.ip_local_port_range"):
        count = port_range[-1] - port_range[0] + 1
        text = (
            f"This machine has {count} ports for outgoing connections. If all {nodes} nodes share its address, "
            f"as behind a NAT, they need {3 * nodes} to reach rank 0's TCPStore."
        )
        yield warn_if(3 * nodes > count, "ports", text, "Widen net.ipv4.ip_local_port_range, or use more addresses.")
