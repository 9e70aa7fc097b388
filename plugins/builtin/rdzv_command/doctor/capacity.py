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

_CONNECTIONS_PER_LAUNCHER = 2
CONNECTIONS_PER_NODE = _CONNECTIONS_PER_LAUNCHER + 1
"""A node with one worker makes so many connections to rank 0: two from its launcher, and one from the worker."""


def check_capacity(nodes: int, workers: int, ports: range | None) -> Iterator[Finding]:
    """Check the limits of this machine against a job of ``nodes`` nodes with ``workers`` workers each.

    ``ports`` is the option ``bootstrap_ports``: the ports at which rank 0 may listen; None for any.
    """
    # Connections come in two waves: first two from each launcher, and later one from each worker. The larger counts.
    connections = nodes * max(workers, _CONNECTIONS_PER_LAUNCHER)
    findings = [
        _check_files(nodes, workers),
        *_check_backlog(connections),
        *_check_neighbours(nodes),
        *_check_ports(nodes, ports),
    ]
    for finding in findings:
        # A small job is far from all limits, so listing those that are fine would be noise.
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
    for limit in read_sysctl(setting):
        # The queue is limited by the smaller of this setting and BACKLOG, the length that rank 0 asks for.
        if limit < BACKLOG:
            advised_limit = min(2 * needed, BACKLOG)  # twice the need, to leave room
            advice = _advise("each retry costs seconds", setting, advised_limit)
            yield warn_if(needed > limit, "backlog", f"{text}; {setting} is {limit}.", advice)
        else:
            # A higher setting would not help, so there is no warning.
            overflow = " The others are retried." if needed > BACKLOG else ""
            sentences = f"{text}; its backlog is {BACKLOG}, the largest possible.{overflow}"
            yield Finding(level="ok", check="backlog", text=sentences)


def _check_neighbours(nodes: int) -> Iterator[Finding]:
    """Check the size of the ARP table."""
    setting = "net.ipv4.neigh.default.gc_thresh3"
    for limit in read_sysctl(setting):
        text = f"Rank 0 can meet {nodes} hosts in its subnet; {setting} is {limit}."
        yield warn_if(nodes > limit, "neighbours", text, _advise("packets are lost", setting, 2 * nodes))


def _advise(effect: str, setting: str, value: int) -> str:
    return f"Above the limit, {effect}. On every node: sysctl -w {setting}={value}"


def _check_ports(nodes: int, ports: range | None) -> Iterator[Finding]:
    """Check that rank 0 has enough ports to listen at, and that this machine has enough to connect from."""
    if ports is not None:
        needed = ports_of_stores() + 1  # the TCPStores of the rounds, and one port for connections between launchers
        text = f"Rank 0 listens on up to {needed} ports; bootstrap_ports has {len(ports)}."
        yield warn_if(needed > len(ports), "ports", text, f"Allow {needed} for each launcher of a machine.")

    port_range = read_sysctl("net.ipv4.ip_local_port_range")  # the first and last port; empty if the system hides them
    if port_range:
        available = port_range[-1] - port_range[0] + 1
        needed = CONNECTIONS_PER_NODE * nodes
        text = (
            f"This machine has {available} ports for outgoing connections. If all {nodes} nodes share its address, "
            f"as behind a NAT, they need {needed} to reach rank 0's TCPStore."
        )
        yield warn_if(needed > available, "ports", text, "Widen net.ipv4.ip_local_port_range, or use more addresses.")
